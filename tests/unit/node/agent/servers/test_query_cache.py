"""An agent's cached queries follow the servers, end when idle or refused, and start afresh after that."""

import asyncio
from collections.abc import Mapping
from typing import Any

from node.agent.servers.query_cache import IDLE_TIMEOUT_S, SECOND_READ_WINDOW_S, WAIT_S, CachedQuery, QueryCache
from node.backend.interface import OMITTED, QueryResult
from node.errors import Refused
from node.tasks import wait_for_event
from tests.support.timing.virtual_time import in_virtual_time

KEY = {"key": "a"}


def result(index: int, value: Any, applied_index: int = 0) -> QueryResult:
    return QueryResult(index, True, 0, value, "stale", applied_index or index)


class Servers:
    def __init__(self) -> None:
        self.cache = QueryCache(self._query)
        self.calls = 0
        self._result = result(1, "first")
        self._changed = asyncio.Event()

    async def set(self, value: Any) -> None:
        self._result = result(self._result.index + 1, value)
        self._changed.set()
        self._changed = asyncio.Event()
        await asyncio.sleep(1)

    async def follow(self) -> CachedQuery:
        query = self.cache.get("kv.get", KEY, follow=True)
        await asyncio.sleep(1)
        return query

    async def _query(self, name: str, params: Mapping[str, Any], min_index: int, wait_s: float) -> QueryResult:
        self.calls += 1
        if min_index == self._result.index:
            await wait_for_event(self._changed, wait_s)
        if isinstance(self._result.raw, Exception):
            raise self._result.raw
        return self._result


@in_virtual_time
async def test_only_a_second_read_with_the_same_token_and_soon_enough_is_cached() -> None:
    cache = Servers().cache
    assert cache.get("kv.get", KEY, "token") is None
    await asyncio.sleep(SECOND_READ_WINDOW_S + 1)
    assert cache.get("kv.get", KEY, "token") is None
    query = cache.get("kv.get", KEY, "token")
    assert query is cache.peek("kv.get", KEY, "token") is not None
    assert cache.peek("kv.get", KEY) is cache.get("kv.get", KEY, "another") is None


@in_virtual_time
async def test_a_deletion_replaces_the_cached_value() -> None:
    servers = Servers()
    query = await servers.follow()
    await servers.set(None)
    assert (query.result.index, query.result.raw) == (2, None)


@in_virtual_time
async def test_a_query_that_returns_after_idling_does_not_get_the_old_value() -> None:
    servers = Servers()
    await servers.follow()
    for use in (servers.cache.get, servers.cache.peek):
        for _ in range(int(2 * WAIT_S / (IDLE_TIMEOUT_S - 1))):
            await asyncio.sleep(IDLE_TIMEOUT_S - 1)
            assert use("kv.get", KEY) is not None
    await asyncio.sleep(IDLE_TIMEOUT_S + WAIT_S)
    assert len(servers.cache) == 0
    await servers.set("second")
    assert (await servers.follow()).result.raw == "second"


@in_virtual_time
async def test_a_waiting_reader_keeps_its_query_only_while_it_waits() -> None:
    servers = Servers()
    query = await servers.follow()
    await query.wait(1, 3 * WAIT_S)
    assert query.failure is None
    await asyncio.sleep(WAIT_S + 1)
    assert len(servers.cache) == 0


@in_virtual_time
async def test_a_revoked_token_ends_the_query_and_wakes_its_readers() -> None:
    servers = Servers()
    query = await servers.follow()
    reader = asyncio.create_task(query.wait(1, WAIT_S))
    await servers.set(refusal := Refused("ACL not found", http_status=403))
    assert (reader.done(), query.failure, servers.cache.peek("kv.get", KEY)) == (True, refusal, None)


@in_virtual_time
async def test_a_large_result_is_followed_again_once_a_reader_wants_it() -> None:
    servers = Servers()
    query = await servers.follow()
    await servers.set(OMITTED)
    calls = servers.calls
    await servers.set(OMITTED)
    assert (query.is_outdated, query.outdated_ms(), servers.calls) == (True, 2000, calls)
    await query.wait(2, 1)
    assert (query.latest.index, query.outdated_ms()) == (3, 2000)
    await asyncio.sleep(1)
    query.store(result(3, "fetched"))
    assert (query.is_outdated, query.result.raw) == (False, "fetched")
    await servers.set("small again")
    assert query.result.raw == "small again"


@in_virtual_time
async def test_a_lower_index_counts_after_a_restore_but_not_from_a_lagging_server() -> None:
    query = CachedQuery("kv.get", KEY)
    query.store(result(10, "current", applied_index=20))
    for applied_index in (12, 15):
        query.store(result(5, "lagging", applied_index))
    assert query.result.raw == "current"
    query.store(result(5, "restored", applied_index=21))
    assert query.result.raw == "restored"
