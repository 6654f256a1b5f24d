"""What servers remember of their agents' reports, and what they send each other."""

from __future__ import annotations

import asyncio
import time
from typing import Any

import msgspec
import pytest

from node.backend.protocol.call_rpcs import CallEvidence, GetCallEvidence, GetRememberedCalls, RememberedPair
from node.backend.protocol.declarations import OPERATOR_READ, RPCS, Need, decode_rpc
from node.backend.protocol.reports import AgentTraffic, PairTraffic
from node.backend.protocol.wire import OperatorRequest
from node.errors import BadRequest
from node.observability.traffic import call_memory
from node.observability.traffic.call_memory import CallMemory, known_since
from node.observability.traffic.ledger import KEEP_S
from node.server.traffic.mesh_traffic import MeshTraffic
from raftstate.acl import WRITE
from raftstate.model.proxy.traffic import ObservedRequest
from raftstate.model.wire import to_msgpack

NOW = time.time()


def calls(source: str, destination: str, *paths: str, at: float = NOW) -> PairTraffic:
    requests = tuple(ObservedRequest("GET", path, at) for path in paths)
    return PairTraffic(source, destination, "http" if paths else "tcp", 1, last_call=at, requests=requests)


def remembered(source: str, *paths: str, at: float = NOW) -> RememberedPair:
    pair = calls(source, "api", *paths, at=at)
    return RememberedPair(source, "api", pair.protocol, 1, at, requests=pair.requests)


class TwoServers:
    def __init__(self) -> None:
        self.sent_bytes = 0
        self.other = MeshTraffic("b", self._call, tuple, tuple)
        self.own = MeshTraffic("a", self._call, lambda: [("b", "")], tuple)

    async def _call(self, node: str, address: str, body: bytes, timeout_s: float) -> bytes:
        request = msgspec.msgpack.decode(body, type=OperatorRequest)
        handlers: Any = {GetCallEvidence: self.other.call_evidence, GetRememberedCalls: self.other.calls.page}
        kind = RPCS[request.rpc_name]
        response = to_msgpack(await handlers[kind](decode_rpc(kind, request.params)))
        self.sent_bytes += len(response)
        return response

    async def evidence(self, service: str) -> CallEvidence:
        found = await self.own.call_evidence(GetCallEvidence((service,), paths=True))
        assert isinstance(found, CallEvidence)
        return found


async def test_servers_send_only_what_a_preview_needs_and_what_is_new(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_memory, "PAGE_ROWS", 300)
    servers = TwoServers()
    pairs = tuple(calls("web", f"api-{number}", "/a") for number in range(1000))
    servers.other.calls.on_report("host", AgentTraffic(pairs, since=NOW))
    assert [pair.destination for pair in (await servers.evidence("API-7")).pairs] == ["api-7"]
    assert servers.sent_bytes < 500
    await servers.own.calls.exchange()
    assert len(servers.own.calls.memory.pairs()) == 1000
    servers.sent_bytes = 0
    await asyncio.gather(servers.own.calls.exchange(), servers.own.call_evidence(GetCallEvidence()))
    assert servers.sent_bytes < 500


async def test_the_last_times_are_kept_when_an_agent_restarts() -> None:
    servers = TwoServers()
    for report in ((calls("web", "api", at=NOW - 50),), (calls("web", "api"),)):
        servers.other.calls.on_report("host", AgentTraffic(report, since=NOW - 60))
    assert [pair.last_call for pair in (await servers.evidence("api")).pairs] == [NOW]
    servers.other.calls.on_report("host", AgentTraffic(since=NOW))
    assert [pair.last_call for pair in (await servers.evidence("api")).pairs] == [NOW]


def test_calls_are_forgotten_after_a_week() -> None:
    memory = CallMemory("", NOW)
    memory.add([remembered("old", "/a"), remembered("web", "/a"), remembered("web", "/b", at=NOW + 60)], NOW)
    memory.forget_old(NOW + KEEP_S + 1)
    assert (memory.pairs(), memory.rows) == ([remembered("web", "/b", at=NOW + 60)], 2)


def test_paths_do_not_pass_for_those_of_connections_that_were_relayed() -> None:
    memory = CallMemory("", NOW)
    memory.add([remembered("web", at=NOW - 60), remembered("web", "/a")], NOW)
    assert {(item.path, item.last) for item in memory.pairs()[0].requests} == {("", NOW - 60), ("/a", NOW)}


def test_a_full_memory_says_what_it_has_dropped(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_memory, "PAIRS_MAX", 1)
    monkeypatch.setattr(call_memory, "REQUESTS_MAX", 1)
    memory = CallMemory("", NOW - 10)
    memory.add([remembered("web", "/a"), remembered("web", "/b", "/c")], NOW)
    assert [item.path for item in memory.pairs()[0].requests] == ["/a", ""]
    assert known_since(memory.coverage, [], created_at=NOW - 5) == 0
    memory.add([remembered("cart")], NOW)
    assert known_since(memory.coverage, [], created_at=NOW - 5) == NOW


def test_an_agent_supplies_the_time_before_the_memory_began() -> None:
    memory = CallMemory("", NOW)
    memory.add_node("old", NOW - 9000)
    memory.add_node("old", NOW + 5)
    assert known_since(memory.coverage, ["old"], created_at=1.0) == NOW - 9000
    assert known_since(memory.coverage, ["old", "restarted"], created_at=1.0) == NOW


def test_a_server_reveals_paths_only_to_operators_and_to_the_owner_of_the_service() -> None:
    def need(**params: Any) -> Need | None:
        return GetCallEvidence.spec_for({"services": ["api"], **params}).permission

    assert need() is None
    assert need(paths=True) == need(paths=True, as_owner=True, own=True) == OPERATOR_READ
    assert need(paths=True, as_owner=True) == Need("intention", WRITE, "api")
    with pytest.raises(BadRequest):
        need(paths=True, as_owner=True, services=["api", "db"])
