"""The query cache of a client agent: one blocking query keeps each frequently used result up to date.

Stale reads are served from it immediately, and all waiting readers share that blocking query. When no server is
reachable, the last result is still served, with its age. Of a large result, only the index is followed: the next
reader fetches the pages that have changed.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from node.backend.interface import OMITTED, QueryResult
from node.backend.protocol.wire import QueryReply
from node.backend.state_reads.replies import as_result
from node.backend.state_reads.views import canonical
from node.errors import BadRequest, NodeError
from node.tasks import Tasks, wait_for_event

log = logging.getLogger("lictor.rpc")

QUERIES_MAX = 2048
IDLE_TIMEOUT_S = 60.0
"""A query is evicted after being unused for this long."""
SECOND_READ_WINDOW_S = 10.0
"""A second read within this time puts a query into the cache."""
WAIT_S = 300.0

RunQuery = Callable[[str, Mapping[str, Any], int, float], Awaitable[QueryResult]]
"""(name, params, min_index, wait_s) -> a server's stale result, whose rows may be `OMITTED`."""


class CachedQuery:
    """One query and its latest result."""

    def __init__(self, name: str, params: Mapping[str, Any]) -> None:
        self.name = name
        self.params = dict(params)
        self.result: QueryResult | None = None
        """The last result with rows."""
        self.latest: QueryResult | None = None
        """The same, or a newer one whose rows were omitted."""
        self.wanted = asyncio.Event()
        """Set when a reader starts to wait, or has fetched the rows."""
        self._outdated_at = 0.0
        self.applied_index = 0
        """The latest result reflects the log up to this index."""
        self.used_at = 0.0
        self.waiters = 0
        self.failure: NodeError | None = None
        self._changed: asyncio.Future[None] = asyncio.get_running_loop().create_future()

    @property
    def is_outdated(self) -> bool:
        """Whether the current rows are missing."""
        return self.latest is not self.result

    def outdated_ms(self) -> int:
        """Return for how long that has been so."""
        return int((asyncio.get_running_loop().time() - self._outdated_at) * 1000)

    def store(self, result: QueryResult) -> None:
        """Store a result, unless it is older than the stored one."""
        self.applied_index = max(self.applied_index, result.applied_index)
        has_rows = result.raw is not OMITTED
        if self.latest is not None:
            if result.index == self.latest.index and not (has_rows and self.is_outdated):
                return
            if result.index < self.latest.index and result.applied_index < self.applied_index:
                return
        if has_rows:
            self.result = result
            self.wanted.set()
        elif not self.is_outdated:
            self._outdated_at = asyncio.get_running_loop().time()
        self.latest = result
        self.wake()

    def wake(self) -> None:
        """Wake all waiting readers."""
        changed = self._changed
        self._changed = asyncio.get_running_loop().create_future()
        changed.set_result(None)

    async def wait(self, min_index: int, timeout_s: float) -> None:
        """Return once the result ends a blocking query for `min_index`, or on timeout."""
        self.waiters += 1
        self.wanted.set()
        try:
            async with asyncio.timeout(timeout_s):
                while self.failure is None and (self.latest is None or not self.latest.ends_wait(min_index)):
                    await asyncio.shield(self._changed)
        except TimeoutError:
            pass
        finally:
            self.waiters -= 1


class QueryCache:
    """All cached queries of an agent."""

    def __init__(self, send_query: RunQuery) -> None:
        self._send_query = send_query
        self._queries: dict[str, tuple[CachedQuery, asyncio.Task[None]]] = {}
        self._first_reads: OrderedDict[str, float] = OrderedDict()
        self._loop = asyncio.get_running_loop()
        self._tasks = Tasks("query cache")

    def __len__(self) -> int:
        return len(self._queries)

    def get(
        self, name: str, params: Mapping[str, Any], token: str = "", *, follow: bool = False
    ) -> CachedQuery | None:
        """Return the cached query, or None if it is not cached.

        If there is room, the query is added to the cache when `follow` is set or when it is read twice in a short
        time. `token` is the ACL token secret that the result depends on, if any.
        """
        now = self._loop.time()
        key = canonical(name, params) + token
        existing = self._queries.get(key)
        if existing is not None:
            existing[0].used_at = now
            return existing[0]
        if not follow:
            first_read_at = self._first_reads.pop(key, None)
            if first_read_at is None or now - first_read_at > SECOND_READ_WINDOW_S:
                self._first_reads[key] = now
                if len(self._first_reads) > QUERIES_MAX:
                    self._first_reads.popitem(last=False)
                return None
        if len(self._queries) >= QUERIES_MAX:
            return None
        query = CachedQuery(name, params)
        query.used_at = now
        self._queries[key] = (query, self._tasks.spawn(self._run(key, query)))
        return query

    def peek(self, name: str, params: Mapping[str, Any], token: str = "") -> CachedQuery | None:
        """Return the query if it is cached, and count that as a use."""
        existing = self._queries.get(canonical(name, params) + token)
        if existing is None:
            return None
        existing[0].used_at = self._loop.time()
        return existing[0]

    def refresh(self, replies: Mapping[str, QueryReply]) -> None:
        """Store results that were read ahead, for those of their queries that are cached."""
        for key, reply in replies.items():
            if (existing := self._queries.get(key)) is not None:
                query = existing[0]
                query.store(as_result(reply, "stale", query.name))

    async def _run(self, key: str, query: CachedQuery) -> None:
        try:
            while query.waiters or self._loop.time() - query.used_at < IDLE_TIMEOUT_S:
                if query.is_outdated and not query.waiters:  # further changes are of no interest to anyone
                    query.wanted.clear()
                    await wait_for_event(query.wanted, IDLE_TIMEOUT_S)
                    continue
                index = query.latest.index if query.latest is not None else 0
                # Idleness is checked only when a wait ends, which is enough: unused queries are few and cheap.
                query.store(await self._send_query(query.name, query.params, index, WAIT_S if index else 0.0))
        except BadRequest as error:
            query.failure = error
        except NodeError as error:
            query.failure = error
            log.debug("rpc: evicting query %s from the cache: %s", query.name, error)
        finally:
            self._evict(key, query)

    def _evict(self, key: str, query: CachedQuery) -> None:
        if key in self._queries and self._queries[key][0] is query:
            del self._queries[key]
        query.failure = query.failure or NodeError("the query was evicted from the cache")
        query.wake()

    def clear(self) -> None:
        """Evict all queries."""
        for key, (query, task) in tuple(self._queries.items()):
            task.cancel()
            self._evict(key, query)

    async def close(self) -> None:
        """Stop all cached queries."""
        await self._tasks.close()
