"""A remote query that is sent before its handler runs changes nothing but the latency."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio

from node.errors import Refused
from node.http.front import connection, early_reads
from node.http.front.early_reads import QUERIES, Prediction, predict
from node.links import backend
from node.links.backend import RemoteBackend
from node.protocol import wire
from node.protocol.wire import QueryRequest
from tests.support.federation import Federation, federation

in_module_loop = pytest.mark.asyncio(loop_scope="module")
through = pytest.mark.parametrize("node", ["server-1", "client-1"])
SUBJECTS = {"service": "web", "node": "host", "key": "app/setting", "": ""}
PATHS = [f"/v1/{prefix}{SUBJECTS[parameter]}?dc=dc2" for prefix, (_, parameter) in QUERIES.items()]
PATHS += ["/v1/health/service/web?tag=a&passing&tag=b&dc=DC2", "/v1/catalog/service/web?dc=dc2&tag=c"]
RULES = 'key_prefix "app/" { policy = "read" } service "web" { policy = "read" } node "host" { policy = "read" }'


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def fed(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[Federation]:
    async with federation(tmp_path_factory.mktemp("federation"), clients=1, acl=True) as made:
        dc2 = made["dc2"]
        await dc2.put("/v1/acl/policy", {"Name": "app", "Rules": RULES})
        for key in ("app/setting", "secret"):
            await dc2.put(f"/v1/kv/{key}", key.encode())
        for name in ("web", "vault"):
            service = {"Service": name, "Tags": ["a", "b"]}
            await dc2.put("/v1/catalog/register", {"Node": "host", "Address": "192.0.2.1", "Service": service})
        for node in made["dc1"].nodes:
            await made["dc1"].get("/v1/status/leader?dc=dc2", node=node, token=dc2.token)
        yield made


@pytest.fixture
def used(monkeypatch: pytest.MonkeyPatch) -> list[bool]:
    """For each early query that reached a handler, whether the handler used it."""
    outcomes, finish_early = [], RemoteBackend.finish_early

    async def recorded(*arguments: Any) -> Any:
        result = await finish_early(*arguments)
        outcomes.append(result is not None)
        return result

    monkeypatch.setattr(RemoteBackend, "finish_early", recorded)
    return outcomes


async def narrow_token(fed: Federation) -> str:
    return str((await fed["dc2"].put("/v1/acl/token", {"Policies": [{"Name": "app"}]}))["SecretID"])


@pytest.mark.parametrize(
    "target",
    [
        "/v1/kv/a", "/v1/kv/a?dc=", "/v1/kv/?dc=dc2", "/v1/kv/a%20b?dc=dc2", "/v1/kv/a?dc=dc2&recurse",
        "/v1/kv/a?dc=dc2&token=t", "/v1/health/service/a?dc=dc2&index=1", "/v1/health/service/a?dc=dc2&stale",
        "/v1/health/service/a?dc=dc2&tag=a+b", "/v1/catalog/nodes/a?dc=dc2", "/v1/acl/tokens?dc=dc2",
    ],
)  # fmt: skip
def test_other_reads_are_not_sent_early(target: str) -> None:
    assert predict(target) is None


@through
@in_module_loop
async def test_each_early_query_is_used_and_gives_the_same_response(
    fed: Federation, node: str, used: list[bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    async def responses(token: str, run: str) -> list[Any]:
        received = [await fed["dc1"].request("GET", f"{path}&{run}", node=node, token=token) for path in PATHS]
        varying = ("Date", "X-Consul-LastContact")
        return [(item.status, item.body, {**item.headers, **dict.fromkeys(varying)}) for item in received]

    for token in (fed["dc2"].token, await narrow_token(fed)):
        used.clear()
        early = await responses(token, "early")
        with monkeypatch.context() as patch:
            patch.setattr(connection, "send_early", lambda *_: None)
            assert early == await responses(token, "late")
        assert ({status for status, _, _ in early}, used) == ({200}, [True] * len(PATHS))


@through
@in_module_loop
async def test_the_handler_still_rejects_a_request(fed: Federation, node: str) -> None:
    for token in (await narrow_token(fed), "", "unknown"):
        response = await fed["dc1"].request("GET", "/v1/kv/secret?dc=dc2&raw", node=node, token=token)
        assert response.status == 403, response.text


@in_module_loop
async def test_a_query_for_something_else_or_with_another_token_is_not_used(
    fed: Federation, used: list[bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    dc1, token = fed["dc1"], await narrow_token(fed)
    with monkeypatch.context() as patch:
        patch.setattr(early_reads, "predict", lambda _: Prediction("dc2", "kv.get", {"key": "secret"}))
        response = await dc1.request("GET", "/v1/kv/app/setting?dc=dc2&raw", token=fed["dc2"].token)
    monkeypatch.setattr(early_reads, "bearer_token", lambda _: fed["dc2"].token)
    services = await dc1.get("/v1/catalog/services?dc=dc2", token=token)
    assert (response.body, list(services), used) == (b"app/setting", ["web"], [False, False])


@in_module_loop
@pytest.mark.parametrize("node", ["server-1", "client-1"])
async def test_an_early_query_is_repeated_if_its_connection_breaks(
    fed: Federation, node: str, used: list[bool], monkeypatch: pytest.MonkeyPatch
) -> None:
    link = await fed["dc1"].servers["server-1"].federation.connection("dc2")
    send = link.send
    monkeypatch.setattr(
        link, "send", lambda frame: link.abort() if getattr(frame, "method", "") == wire.REMOTE else send(frame)
    )
    response = await fed["dc1"].request("GET", "/v1/kv/app/setting?dc=dc2&raw", node=node, token=fed["dc2"].token)
    assert (response.body, link.closed, used) == (b"app/setting", True, [True])


@in_module_loop
async def test_a_server_needs_a_task_only_for_a_relayed_query_that_fails(
    fed: Federation, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = fed["dc1"].backend("server-1").at("dc2")
    agent, fetched, fetch = fed["dc1"].backend("client-1").at("dc2"), [], server.fetch
    monkeypatch.setattr(
        server, "fetch", lambda request, *more: fetched.append(request.token) or fetch(request, *more)
    )
    request = QueryRequest("kv.get", {"key": "secret"}, "default", token=fed["dc2"].token)
    assert b"secret" in bytes((await agent.fetch(request)).reply.value)
    with pytest.raises(Refused, match="ACL not found"):
        await agent.fetch(QueryRequest("kv.get", {"key": "secret"}, "default", token="unknown"))
    assert fetched == ["unknown"]


@in_module_loop
async def test_rejected_requests_cannot_fill_the_link(fed: Federation, monkeypatch: pytest.MonkeyPatch) -> None:
    link = await fed["dc1"].servers["server-1"].federation.connection("dc2")
    held, send = [], link.send
    monkeypatch.setattr(backend, "EARLY_QUERIES_MAX", 3)
    monkeypatch.setattr(
        link, "send", lambda frame: (held.append if getattr(frame, "method", "") == wire.REMOTE else send)(frame)
    )
    for _ in range(10):
        response = await fed["dc1"].request("GET", "/v1/health/service/web?dc=dc2&passing=x", token=fed["dc2"].token)
        assert response.status == 400
    assert len(held) == 3
    for frame in held:
        send(frame)
