"""Buffered request bodies, and the exception that a handler raises to park (suspend) a blocking query."""

from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any, Protocol

from aiohttp import web

from node.backend.fairness.scheduler import scheduler
from raftstate.model.wire import Wire


class Body:
    """A buffered request body with aiohttp's read methods. It also carries the state that `record_query` saves for
    response caching."""

    __slots__ = ("_data", "may_block", "recorded_query", "still_authorized", "woken_from")

    def __init__(self, data: bytes, *, may_block: bool = True, woken_from: Parked | None = None) -> None:
        self._data = data
        self.may_block = may_block
        """False if a blocking query has timed out, so the handler must respond with the current data."""
        self.woken_from = woken_from
        """Set if the handler runs again because this wait has ended."""
        self.recorded_query: tuple[str, Mapping[str, Any], Any] | None = None
        self.still_authorized: Callable[[], bool] | None = None
        """Whether the request's token still has the permissions it had when this response was built."""

    def is_eof(self) -> bool:
        return not self._data

    def read_all(self) -> bytes:
        data = self._data
        self._data = b""
        return data

    async def iter_any(self) -> AsyncIterator[bytes]:
        if self._data:
            yield self.read_all()

    async def readany(self) -> bytes:
        return self.read_all()


class IndexedBody(Wire, frozen=True):
    """Base class of bodies that clients copy from a response. The indexes that they send back are ignored."""

    create_index: int = 0
    modify_index: int = 0


class Watchable(Protocol):
    """What a parked request waits on."""

    async def wait_for_change(
        self, name: str, params: Mapping[str, Any], min_index: int, wait_s: float
    ) -> bool | None:
        """See Reads.wait_for_change."""


class Parked(Exception):
    """Raised by a handler whose blocking query has nothing newer than the request's index. Not an error."""

    def __init__(
        self,
        source: Watchable,
        name: str,
        params: Mapping[str, Any],
        min_index: int,
        wait_s: float,
        *,
        stale: bool,
        guards_lock: bool = False,
    ) -> None:
        super().__init__(name)
        self.work = scheduler().current
        """The request, whose share the wait uses too."""
        self.source = source
        self.name = name
        self.params = params
        self.min_index = min_index
        self.wait_s = wait_s
        self.stale = stale
        """Whether this is a `?stale` read. If so, this node's local state decides whether to wait."""
        self.guards_lock = guards_lock
        """Whether its client may hold a lock that the result shows; see `node.api.http.reads.outages`."""


def record_query(request: web.Request, name: str, params: Mapping[str, Any], raw: Any) -> None:
    """Record the query behind the response to a stale read, and the query's result."""
    content: Any = request.content
    if isinstance(content, Body):
        content.recorded_query = name, params, raw
