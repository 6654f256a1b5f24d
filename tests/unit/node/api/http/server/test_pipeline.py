"""The steps of the pipeline that no endpoint's tests cover. Access control has its own."""

import json
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web

from node.api.http.requests.context import HttpOptions
from node.backend.acl.tokens import hash_secret
from node.backend.fairness.scheduler import scheduler
from node.backend.fairness.usage import Party
from node.backend.overload.limits import READ_RATE, RPC_RATE, WRITE_RATE
from node.errors import Throttled
from tests.support.api.acl import ROOT, ask, guarded, token_with
from tests.support.http.raw import RawClient
from tests.unit.node.api.http.server.front.support_front import get


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("/v1/kv/a%01b", "control character"),
        ("/v1/kv/a?ns=other", "Namespaces"),
        ("/v1/kv/a?peer=other", '"peer" applies only to'),
        ("/v1/mesh/ports?dc=dc2", "remove ?dc="),
    ],
)
async def test_an_unsupported_request_is_rejected_before_its_token(tmp_path: Path, path: str, text: str) -> None:
    async with guarded(tmp_path) as node, await RawClient.open(node.port) as client:
        client.send(get(path, b"X-Consul-Token: unknown\r\n"))
        answer = await client.answer()
    assert (answer.status, text in answer.body.decode()) == (400, True)


async def test_an_agents_own_endpoints_ignore_the_datacenter(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        assert (await ask(node, "GET", "/v1/agent/self?dc=dc2", ROOT))[0] == 200
        assert (await ask(node, "GET", "/v1/agent/self?dc=dc2"))[0] == 403


class ExhaustedLimits:
    """Has no rate left for reads and writes."""

    is_limiting = True

    def __init__(self) -> None:
        self.asked: list[str] = []

    def admit(self, party: Party, limit: str) -> None:
        self.asked.append(limit)
        if limit != RPC_RATE:
            raise Throttled("rate limit exceeded")


async def test_rate_limits_apply_after_authorization_and_spare_the_agents_endpoints(tmp_path: Path) -> None:
    limits = ExhaustedLimits()
    async with guarded(tmp_path, http_options=HttpOptions(limits=limits)) as node:
        assert (await ask(node, "GET", "/v1/kv/a"))[0] == 403
        assert (await ask(node, "GET", "/v1/agent/self", ROOT))[0] == 200
        assert (await ask(node, "GET", "/v1/kv/a", ROOT))[0] == 429
        assert (await ask(node, "PUT", "/v1/kv/a", ROOT))[0] == 429
    assert limits.asked == [RPC_RATE, READ_RATE, RPC_RATE, WRITE_RATE]


async def test_a_request_is_charged_to_its_token_and_route(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node:
        secret = await token_with(node.backend, 'key "a" { policy = "write" }')
        await ask(node, "PUT", "/v1/kv/a", secret, data=b"x")
        _, text, _ = await ask(node, "GET", "/v1/kv/a", secret)
        accessor = node.backend.machine.store.tokens.by_secret_hash[hash_secret(secret)].accessor_id
        usage = scheduler().ledger.recent()[Party("n1", accessor, "GET /v1/kv/{key}")]
    assert (usage.requests, usage.sent_bytes) == (1, len(text))


class Consul:
    """A migration in progress, during which Consul serves the keys."""

    def is_off(self) -> bool:
        return False

    async def intercept(self, ctx: object, request: web.Request) -> web.Response | None:
        return web.Response(status=404, text="from Consul") if request.path.startswith("/v1/kv/") else None


async def test_a_migration_gets_only_the_requests_for_this_datacenter(tmp_path: Path) -> None:
    async with guarded(tmp_path, http_options=HttpOptions(migration=Consul())) as node:
        for query in ("", "?dc=DC1"):
            assert (await ask(node, "GET", f"/v1/kv/a{query}", "its token"))[:2] == (404, "from Consul")
        assert "No path to datacenter" in (await ask(node, "GET", "/v1/kv/a?dc=dc2", ROOT))[1]
        assert (await ask(node, "GET", "/v1/agent/self", "its token"))[0] == 403


async def test_the_hosts_token_operates_the_agent_only_on_the_host_socket(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)  # a socket's path must be short
    options = HttpOptions(host_socket="host.sock", host_token_hash=hash_secret("of the host"))
    async with guarded(tmp_path, http_options=options) as node:
        await token_with(node.backend, "", secret="of the host")
        await web.UnixSite(node.runner, "host.sock").start()
        async with aiohttp.ClientSession(connector=aiohttp.UnixConnector("host.sock")) as session:
            answer = await session.get("http://localhost/v1/agent/self", headers={"X-Consul-Token": "of the host"})
            assert json.loads(await answer.text())["Config"]["NodeName"] == "n1"
        assert (await ask(node, "GET", "/v1/agent/self", "of the host"))[0] == 403
