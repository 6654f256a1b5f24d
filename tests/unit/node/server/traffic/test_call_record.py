"""What servers remember of their agents' reports, and what they send each other."""

import asyncio
import time
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

from node.api.http.reads.call_evidence import PAIRS_PER_READ, calls_with_paths
from node.api.http.reads.observed_calls import observed_calls
from node.backend.protocol.call_rpcs import (
    CallEvidence,
    Coverage,
    GetCallEvidence,
    GetRememberedCalls,
    RememberCalls,
    RememberedCalls,
    RememberedPair,
)
from node.backend.protocol.declarations import OPERATOR_READ, RPCS, Need, decode_rpc
from node.backend.protocol.reports import AgentTraffic, GetObservedCalls, PairTraffic
from node.backend.protocol.wire import OperatorRequest
from node.errors import BadRequest
from node.observability.traffic import call_memory
from node.observability.traffic.call_memory import CallMemory, known_since
from node.observability.traffic.ledger import KEEP_S, without_details
from node.observability.traffic.merge import seen_requests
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


def test_a_full_memory_forgets_the_largest_table_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(call_memory, "REQUESTS_MAX", 6)
    memory = CallMemory("", NOW)
    crawler = remembered("edge", *(f"/{letter}" for letter in "abcdef"))
    memory.add([crawler, remembered("shop", "/a", "/b"), crawler], NOW)
    assert [[item.path for item in pair.requests] for pair in memory.pairs()] == [[""], ["/a", "/b"]]
    memory.forget_old(NOW + KEEP_S + 1)
    assert memory.rows == 0


def test_dropped_paths_stay_distinct_from_unrecorded_ones() -> None:
    def is_dropped() -> bool:
        return any(row.get("Dropped") for row in seen_requests(memory.pairs()[0].requests))

    memory = CallMemory("", NOW)
    memory.add([remembered("web", "", at=NOW - 9)], NOW)
    assert not is_dropped()
    pair = remembered("web", "/a", at=NOW - 5)
    memory.add([msgspec.structs.replace(pair, requests=without_details(pair.requests))], NOW)
    assert is_dropped()
    for later in remembered("web", "", at=NOW - 1), remembered("web", "/b"):
        memory.add([later], NOW)
        assert is_dropped()


async def test_secrets_from_the_previous_release_are_neither_saved_nor_returned(tmp_path: Path) -> None:
    secret = "A1b2C3d4E5f6G7h8I9j0"
    path = tmp_path / "observed-calls.json"
    saved = RememberedCalls((remembered("saved", f"/cart;jsessionid={secret}"),), Coverage(NOW - 60))
    path.write_bytes(msgspec.json.encode(saved))
    page = RememberedCalls((remembered("merged", f"/a/b.{secret}"),), Coverage(NOW - 60))
    report = AgentTraffic((calls("reported", "api", f"/a/{secret}%3D"),))

    async def older_server(node: str, address: str, body: bytes, timeout_s: float) -> bytes:
        responses = {"mesh.remembered": page, "mesh.traffic": [("n2", 0.0, report)]}
        return to_msgpack(responses.get(msgspec.msgpack.decode(body, type=OperatorRequest).rpc_name))

    server = MeshTraffic("a", older_server, lambda: [("b", "")], tuple, calls_file=path)
    await server.remember_calls(RememberCalls(to_msgpack(report), "n1"))
    seen = [to_msgpack(await server.observed_calls(GetObservedCalls(unfolded=flag))) for flag in (False, True)]
    evidence = to_msgpack(await server.call_evidence(GetCallEvidence(("api",), paths=True)))
    await server.close()
    for data in (*seen, evidence, path.read_bytes()):
        assert (secret.encode() in data, data.count(b"{token}")) == (False, 3)


async def test_a_large_record_is_read_in_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("node.server.traffic.mesh_traffic.PAGE_ROWS", 30)
    server = MeshTraffic("a", TwoServers()._call, tuple, tuple)
    pairs = [remembered(f"web-{number:03}", "/a", "/b") for number in range(100)]
    server.calls.memory.add(pairs, NOW)
    paths_per_response = []

    async def operator(name: str, params: Any) -> Any:
        handler: Any = server.observed_calls if name == "mesh.seen" else server.call_evidence
        data = to_msgpack(await handler(decode_rpc(RPCS[name], params)))
        paths_per_response.append(data.count(b"GET"))
        return msgspec.msgpack.decode(data)

    ctx = Mock(unfiltered=Mock(operator=operator))
    seen = msgspec.json.decode(await observed_calls(ctx, shared=False, unfolded=False))
    assert [pair["Source"] for pair in seen["Pairs"]] == [pair.source for pair in pairs]
    assert await calls_with_paths(ctx, ctx, ["api"]) == {"api": pairs}
    assert max(paths_per_response) == 2 * PAIRS_PER_READ
