"""Parked requests: blocking queries with the same head are answered by one run of the handler."""

import asyncio
import json
from collections.abc import Mapping
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
from aiohttp import web

from node.api.http.reads.reading import ReadResult
from node.api.http.requests.body import Body, Parked
from node.api.http.server.front import blocking_queries as parking
from node.api.http.server.front.blocking_queries import ParkedQueries
from node.api.http.server.front.connection import Connection
from node.api.http.server.front.heads import Head, parse_head
from node.backend.acl.tokens import hash_secret
from node.errors import NodeError
from raftstate.state.commands import DeleteToken, KVSet
from tests.support.api.acl import guarded, token_with
from tests.support.api.http_api import Node, serving
from tests.support.http.raw import RawClient
from tests.support.promises import eventually


def register(port: int) -> dict[str, Any]:
    return {"Node": "n2", "Address": "10.0.0.2", "Service": {"ID": "web-1", "Service": "web", "Port": port}}


def get(path: str, more: str = "") -> bytes:
    return f"GET {path} HTTP/1.1\r\nHost: localhost\r\n{more}\r\n".encode()


async def index_of(node: Node, path: str = "/v1/health/service/web") -> str:
    async with node.http.get(node.url + path) as answer:
        return answer.headers["X-Consul-Index"]


async def park(node: Node, stack: AsyncExitStack, request: bytes, count: int) -> list[RawClient]:
    before = len(node.runner.listener.parking)
    clients = [await stack.enter_async_context(await RawClient.open(node.port)) for _ in range(count)]
    for client in clients:
        client.send(request)
    await eventually(lambda: len(node.runner.listener.parking) == before + count)
    return clients


@pytest.mark.parametrize("mode", ["&stale", "", "&consistent"])
async def test_requests_with_the_same_head_share_one_run_of_the_handler(
    tmp_path: Path, mode: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs = 0
    decode = ReadResult.decode

    def counted(self: ReadResult, kind: Any) -> Any:
        nonlocal runs
        runs += 1
        return decode(self, kind)

    async with serving(tmp_path) as node, AsyncExitStack() as stack:
        await node.put("/v1/catalog/register", register(80))
        path = f"/v1/health/service/web?index={await index_of(node)}&wait=60s{mode}"
        clients = await park(node, stack, get(path), 120)
        (other,) = await park(node, stack, get(path + "&filter=Service.Port==80"), 1)
        front = node.runner.listener
        assert not [one for one in front.connections if one.task is not None], "a request that waits has no task"
        monkeypatch.setattr(ReadResult, "decode", counted)
        await node.put("/v1/catalog/register", register(7))
        answers = [await client.answer() for client in clients]
        assert {json.loads(answer.body)[0]["Service"]["Port"] for answer in answers} == {7}
        assert {answer.header("X-Consul-Index") for answer in answers} == {await index_of(node)}
        assert (await other.answer()).body == b"[]", "another filter is another answer"
        assert runs <= 4, "each of the two heads is answered by one run, and `index_of` asked once"
        assert len(front.parking) == 0
        clients[0].send(get("/v1/status/leader"))
        assert (await clients[0].answer()).status == 200


async def test_each_parked_request_has_its_own_timeout(tmp_path: Path) -> None:
    async with serving(tmp_path) as node, AsyncExitStack() as stack:
        await node.put("/v1/catalog/register", register(80))
        index = await index_of(node)
        patient = await park(node, stack, get(f"/v1/health/service/web?index={index}&wait=60s"), 2)
        async with await RawClient.open(node.port) as hasty:
            hasty.send(get(f"/v1/health/service/web?index={index}&wait=50ms"))
            answer = await hasty.answer()
        assert (answer.status, answer.header("X-Consul-Index")) == (200, index)
        assert json.loads(answer.body)[0]["Service"]["Port"] == 80
        assert len(node.runner.listener.parking) == 2
        await node.put("/v1/catalog/register", register(7))
        assert [json.loads((await one.answer()).body)[0]["Service"]["Port"] for one in patient] == [7, 7]


async def test_a_request_is_parked_without_its_handler_if_that_would_find_nothing_new(tmp_path: Path) -> None:
    async with serving(tmp_path) as node, AsyncExitStack() as stack:
        await node.put("/v1/catalog/register", register(80))
        request = get(f"/v1/health/service/web?index={await index_of(node)}&wait=60s&stale")
        await park(node, stack, request, 1)
        handled = node.runner.listener.serve

        async def never(request: web.Request) -> web.StreamResponse:
            raise AssertionError("the handler ran")

        node.runner.listener.serve = never
        (second,) = await park(node, stack, request, 1)
        node.runner.listener.serve = handled
        await node.put("/v1/catalog/register", register(7))
        assert json.loads((await second.answer()).body)[0]["Service"]["Port"] == 7
        second.send(request)  # whose index is the past's by now: answered at once
        assert json.loads((await second.answer()).body)[0]["Service"]["Port"] == 7


async def test_a_parked_request_leaves_no_watch_when_its_client_disconnects(tmp_path: Path) -> None:
    async with serving(tmp_path) as node, AsyncExitStack() as stack:
        watches, front = node.backend.watches, node.runner.listener
        idle = len(watches)
        request = get("/v1/kv/none?index=1&wait=60s")
        clients = await park(node, stack, request, 1)
        await eventually(lambda: len(watches) > idle)
        one = len(watches)
        clients += await park(node, stack, request, 4)
        assert len(watches) == one, "all of them wait at one place of the state"
        for client in clients:
            client.writer.close()
        await eventually(lambda: len(front.parking) == 0)
        await eventually(lambda: len(watches) == idle)
        assert not front.parking._groups


async def test_a_token_deleted_during_a_blocking_query_gets_no_data(tmp_path: Path) -> None:
    async with guarded(tmp_path) as node, AsyncExitStack() as stack:
        deleted, kept = [await token_with(node.backend, 'key "k" { policy = "read" }') for _ in range(2)]
        path = f"/v1/kv/k?index={(await node.backend.apply(KVSet(key='k', value=b''))).index}&wait=60s&raw"
        (first,) = await park(node, stack, get(path, f"X-Consul-Token: {deleted}\r\n"), 1)
        (second,) = await park(node, stack, get(path, f"X-Consul-Token: {kept}\r\n"), 1)
        row = node.backend.machine.store.tokens.by_secret_hash[hash_secret(deleted)]
        await node.backend.apply(DeleteToken(row.accessor_id))
        await node.backend.apply(KVSet(key="k", value=b"v"))
        answer = await first.answer()
        assert (answer.status, answer.body) == (403, b"ACL not found")
        assert (await second.answer()).body == b"v"


async def test_shutdown_does_not_wait_for_parked_requests(tmp_path: Path) -> None:
    async with serving(tmp_path) as node, AsyncExitStack() as stack:
        (client,) = await park(node, stack, get("/v1/kv/none?index=1&wait=60s"), 1)
        began = asyncio.get_running_loop().time()
        await node.runner.listener.shutdown(5.0)
        assert await client.ended() == b""
        assert asyncio.get_running_loop().time() - began < 4.0


class Reader:
    """A connection as the parking sees one."""

    def __init__(self, name: str, log: list[str], outcomes: list[bytes | Parked]) -> None:
        self.name, self.log, self.outcomes = name, log, outcomes

    async def build_response(self, head: Head, body: Body) -> tuple[bytes, bool]:
        self.log.append("made" if body.may_block else "made as it stands")
        await asyncio.sleep(0)
        outcome = self.outcomes.pop(0)
        if isinstance(outcome, Parked):
            raise outcome
        return outcome, False

    def log_shared(self, head: object, answer: bytes) -> None:
        pass

    def send_response(self, answer: bytes, *, close_after: bool) -> None:
        self.log.append(f"{self.name} {answer.decode()}")

    def rerun_handler(self, head: Head) -> None:
        self.log.append(f"{self.name} again")


class Query:
    """What `wait_for_change` waits for."""

    def __init__(self) -> None:
        self.calls: list[asyncio.Future[None]] = []

    async def wait_for_change(self, name: str, params: Mapping[str, Any], min_index: int, wait_s: float) -> None:
        self.calls.append(asyncio.get_running_loop().create_future())
        await self.calls[-1]


def head_of(path: str = "/v1/kv/k?index=5&wait=60s") -> Head:
    head = parse_head(get(path))
    assert head is not None
    return head


def parked(source: Any, wait_s: float = 60.0) -> Parked:
    return Parked(source, "kv.get", {"key": "k"}, 5, wait_s, stale=False)


async def test_a_spurious_wakeup_keeps_requests_parked_until_their_timeout() -> None:
    query, log = Query(), list[str]()
    outcomes: list[bytes | Parked] = [parked(query), b"new"]
    lot, head = ParkedQueries(300.0), head_of()
    patient, hasty = (cast(Connection, Reader(name, log, outcomes)) for name in ("patient", "hasty"))
    lot.park(patient, head, parked(query))
    lot.park(hasty, head, parked(query, 0.0))
    await eventually(lambda: "hasty again" in log)
    lot.park(hasty, head, parked(query, 0.02))
    await eventually(lambda: query.calls)
    query.calls[0].set_result(None)
    await eventually(lambda: len(query.calls) == 2)
    await eventually(lambda: log.count("hasty again") == 2)
    query.calls[1].set_result(None)
    await eventually(lambda: "patient new" in log)
    assert len(lot) == 0
    await lot.close()


async def test_an_error_while_waiting_is_answered_and_not_retried() -> None:
    log: list[str] = []

    async def fails(name: str, params: Mapping[str, Any], min_index: int, wait_s: float) -> None:
        raise NodeError("planted")

    lot = ParkedQueries(300.0)
    lot.park(
        cast(Connection, Reader("one", log, [b"told"])), head_of(), parked(SimpleNamespace(wait_for_change=fails))
    )
    await eventually(lambda: "one told" in log)
    assert log == ["made as it stands", "one told"]
    await lot.close()


async def test_a_request_that_arrives_while_a_response_is_built_waits_for_the_next() -> None:
    query, log = Query(), list[str]()
    lot, head = ParkedQueries(300.0), head_of()
    late = cast(Connection, Reader("late", log, [b"second"]))

    class Slow(Reader):
        async def build_response(self, head: Head, body: Body) -> tuple[bytes, bool]:
            lot.park(late, head, parked(query))
            return await super().build_response(head, body)

    lot.park(cast(Connection, Slow("early", log, [b"first"])), head, parked(query))
    await eventually(lambda: query.calls)
    query.calls[0].set_result(None)
    await eventually(lambda: "early first" in log and len(query.calls) == 2)
    assert "late first" not in log
    query.calls[1].set_result(None)
    await eventually(lambda: "late second" in log)
    await lot.close()


async def test_the_event_loop_runs_between_batches_of_responses() -> None:
    query, log = Query(), list[str]()
    lot, head = ParkedQueries(300.0), head_of()
    count = parking.RESPONSES_PER_ITERATION * 10
    for number in range(count):
        lot.park(cast(Connection, Reader(str(number), log, [b"x"] * 2)), head, parked(query))
    await eventually(lambda: query.calls)
    most = 0
    query.calls[0].set_result(None)
    while len(lot):
        before = len(log)
        await asyncio.sleep(0)
        most = max(most, len(log) - before)
    assert len(log) == count + 1
    assert most <= parking.RESPONSES_PER_ITERATION + 1, f"{most} answers were given in one turn of the loop"
    await lot.close()
