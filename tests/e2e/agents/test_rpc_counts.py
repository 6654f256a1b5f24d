"""How many RPCs an operation costs a client agent, and what it leaves behind."""

import itertools
import re
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from node.backend.acl.queries import query_spec
from node.backend.acl.tokens import using_token
from node.backend.protocol import wire
from node.backend.protocol.declarations import Callers
from node.backend.protocol.wire import QueryRequest, decode
from node.backend.rpc.client import ClientConnection
from node.backend.state_reads.read_ahead import ReadAhead, decode_replies
from node.server.backend import reply_extras
from raftstate.state import commands as c
from tests.support.nodes.federation import Datacenter, federation

AGENT = "client-1"
RULES = """
acl = "write"
key_prefix "" { policy = "write" }
node_prefix "" { policy = "write" }
service_prefix "" { policy = "write" intentions = "write" }
"""


class Operation(NamedTuple):
    rpcs: int
    method: str
    path: str
    body: Callable[[int, str], Any] = lambda number, policy: None
    """Given the number of the request, and a policy's ID."""


def _entry(kind: str, **fields: Any) -> Callable[[int, str], Any]:
    return lambda number, _: {"Kind": kind, "Name": "api", "Meta": {"n": str(number)}, **fields}


PAIR = "source=web&destination=api"
PERMISSIONS = [{"Action": "allow", "HTTP": {"PathPrefix": "/v1"}}]
SUBSETS = {"v1": {"Filter": "Service.Meta.version == 1"}}
SOURCES = [{"Name": "web", "Action": "deny"}, {"Name": "unregistered", "Action": "allow"}]
OPERATIONS = {
    "key": Operation(1, "PUT", "kv/key", lambda number, _: number),
    "instance": Operation(1, "PUT", "catalog/register", lambda number, _: _registration("job", number + 1)),
    "allow": Operation(1, "PUT", f"connect/intentions/exact?{PAIR}", lambda *_: {"Action": "allow"}),
    "denial": Operation(1, "PUT", f"connect/intentions/exact?{PAIR}", lambda *_: {"Action": "deny"}),
    "check": Operation(1, "GET", f"connect/intentions/check?{PAIR}"),
    "match by destination": Operation(1, "GET", "connect/intentions/match?by=destination&name=api"),
    "match by source": Operation(1, "GET", "connect/intentions/match?by=source&name=web"),
    "delete an intention": Operation(1, "DELETE", f"connect/intentions/exact?{PAIR}"),
    "service-intentions": Operation(1, "PUT", "config", _entry("service-intentions", Sources=SOURCES)),
    "resolver": Operation(1, "PUT", "config", _entry("service-resolver", ConnectTimeout="3s")),
    "resolver with subsets": Operation(1, "PUT", "config", _entry("service-resolver", Subsets=SUBSETS)),
    "policy": Operation(1, "PUT", "acl/policy", lambda number, _: {"Name": f"p{number}", "Rules": RULES}),
    "token": Operation(1, "PUT", "acl/token", lambda _, policy: {"Policies": [{"ID": policy}]}),
    # These read first: the protocols of the related entries, or the policy's ID.
    "service-defaults": Operation(2, "PUT", "config", _entry("service-defaults", Protocol="http")),
    "permissions": Operation(2, "PUT", f"connect/intentions/exact?{PAIR}", lambda *_: {"Permissions": PERMISSIONS}),
    "token by name": Operation(2, "PUT", "acl/token", lambda *_: {"Policies": [{"Name": "operator"}]}),
    # It needs the protocol above.
    "router": Operation(1, "PUT", "config", _entry("service-router", Routes=[{"Destination": {"NumRetries": 1}}])),
}


def _registration(service: str, port: int, **fields: Any) -> dict[str, Any]:
    return {"Node": "far", "Address": "127.1.0.1", "Service": {"Service": service, "Port": port, **fields}}


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Datacenter]:
    async with federation(tmp_path, datacenters=1, clients=1, acl=True) as sites:
        for service in ("web", "api"):
            await sites["dc1"].put("/v1/catalog/register", _registration(service, 80, ID=f"{service}-1"))
        yield sites["dc1"]


async def _new_token(site: Datacenter) -> dict[str, Any]:
    policy = await site.put("/v1/acl/policy", {"Name": "operator", "Rules": RULES})
    return await site.put("/v1/acl/token", {"Policies": [{"ID": policy["ID"]}]})


@pytest.fixture
def calls(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The RPCs that are made for requests, without the waits of the cache."""
    recorded = []
    call = ClientConnection.call

    def record(self: ClientConnection, method: str, body: bytes, timeout_s: float) -> Any:
        if method == wire.QUERY and not (query := decode(body, QueryRequest)).min_index:
            recorded.append(query.name)
        elif method == wire.OPERATOR and decode(body, wire.OperatorRequest).token:
            recorded.append(decode(body, wire.OperatorRequest).rpc_name)
        elif method == wire.APPLY and decode(body, wire.ApplyRequest).token:
            recorded.append(method)
        return call(self, method, body, timeout_s)

    monkeypatch.setattr(ClientConnection, "call", record)
    return recorded


async def test_each_operation_takes_its_rpcs_and_leaves_no_watch(site: Datacenter, calls: list[str]) -> None:
    token = await _new_token(site)
    cache = site.backend(AGENT).cache
    numbers = itertools.count()

    async def run(operation: Operation) -> list[str]:
        calls.clear()
        body = operation.body(next(numbers), token["Policies"][0]["ID"])
        response = await site.request(
            operation.method, f"/v1/{operation.path}", body, node=AGENT, token=token["SecretID"]
        )
        assert response.status == 200, response.text
        return list(calls)

    for _ in range(4):  # until the token is cached
        await run(OPERATIONS["allow"])
    for name, operation in OPERATIONS.items():
        rpcs = [await run(operation) for _ in range(3)]
        assert [len(each) for each in rpcs] == [operation.rpcs] * 3, (name, rpcs)
    assert {query.name for query, _ in cache._queries.values()} == {"acl.resolve"}


async def test_the_leader_gets_no_entry_that_the_agent_can_refuse(site: Datacenter, calls: list[str]) -> None:
    """It would parse the entry on its event loop, which takes 100 ms for a large one."""
    operator = await _new_token(site)
    stranger = await site.put("/v1/acl/token", {})
    small = {"Kind": "service-resolver", "Name": "api"}
    long_filter = {"Filter": " or ".join(["Service.Meta.version == 1"] * 40)}
    too_large = small | {"Subsets": {f"v{number}": long_filter for number in range(100)}}
    for token, body, reason in ((stranger, small, "permission-denied"), (operator, too_large, "bad-request")):
        response = await site.request("PUT", "/v1/config", body, node=AGENT, token=token["SecretID"])
        assert (response.headers["X-Lictor-Reason"], wire.APPLY in calls) == (reason, False)


@pytest.mark.parametrize("change", ["delete the token", "empty its policy"])
async def test_a_revocation_counts_once_the_agent_has_seen_a_later_write(
    site: Datacenter, change: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The request needs no RPC, so only the agent's own copy of the token decides it."""
    token = await _new_token(site)
    backend = site.backend(AGENT)

    async def may_read() -> bool:
        response = await site.request("GET", "/v1/acl/templated-policies", node=AGENT, token=token["SecretID"])
        return response.status == 200

    for _ in range(4):
        assert await may_read()
    monkeypatch.setattr(backend.cache, "_evict", lambda *_: None)
    for _, watch in backend.cache._queries.values():
        watch.cancel()  # as if its reply were late
    if change == "delete the token":
        await site.request("DELETE", f"/v1/acl/token/{token['AccessorID']}")
    else:
        await site.put(f"/v1/acl/policy/{token['Policies'][0]['ID']}", {"Name": "operator"})
    assert await may_read(), "the control: the agent does not know yet"
    await site.put(f"/v1/connect/intentions/exact?{PAIR}", {"Action": "allow"}, node=AGENT)
    assert not await may_read()


async def test_the_answers_are_the_same_if_the_server_reads_nothing_ahead(
    site: Datacenter, monkeypatch: pytest.MonkeyPatch
) -> None:
    by_id = {"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "web-1", "Action": "deny"}]}
    requests = [
        ("PUT", "config", by_id),
        ("PUT", "connect/intentions/exact?source=web:gone&destination=api", {"Action": "deny"}),
        ("PUT", "connect/intentions/exact?source=web&destination=api-1", {"Action": "deny"}),
        ("GET", "connect/intentions/check?source=web-1&destination=api-1", None),
        ("GET", "connect/intentions/check?source=web&destination=api", None),
        ("PUT", "acl/token", {"Policies": [{"ID": "00000000-0000-4000-8000-000000000404"}]}),
    ]

    async def answers() -> list[tuple[int, str, list[str]]]:
        responses = [await site.request(method, f"/v1/{path}", body, node=AGENT) for method, path, body in requests]
        await site.request("DELETE", "/v1/connect/intentions/exact?source=web&destination=api-1")
        return [
            (item.status, re.sub(r"\(ID: [^,]*", "", item.text), item.headers.getall("X-Lictor-Warning", []))
            for item in responses
        ]

    with_results = await answers()
    assert "write it as web:web-1" in with_results[0][2][0]
    assert 'No such ACL policy with ID "00000000' in with_results[-1][1]
    monkeypatch.setattr(reply_extras, "QUERIES_MAX", 0)
    assert await answers() == with_results


async def test_an_agent_reads_ahead_only_what_it_may_read_without_a_token(site: Datacenter) -> None:
    for name in reply_extras.AGENT_QUERIES:
        assert query_spec(name).callers > Callers.SERVERS
        assert not query_spec(name).per_token
    token = await _new_token(site)
    wanted = [
        ("acl.token", {"accessor_id": token["AccessorID"]}),
        ("kv.list", {"prefix": ""}),
        ("acl.policy", {"x": 1}),
    ]
    backend = site.backend(AGENT)
    with using_token(site.token), ReadAhead.with_write(wanted) as after_write:
        (await backend.apply(c.KVSet("key", b""))).unwrap()
    with ReadAhead.with_read(wanted) as after_read:
        await backend.query("connect.roots")
    assert after_write.encoded
    assert decode_replies(after_write.encoded) == decode_replies(after_read.encoded) == {}
