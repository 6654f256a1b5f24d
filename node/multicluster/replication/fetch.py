"""Reads a consistent set of global objects from the primary, in as many pages as that takes."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from node.errors import Busy
from node.multicluster.replication.diff import differing
from node.multicluster.replication.messages import ChangesRequest, Page
from raftstate.model.rows.replication import ObjectChange, ObjectKey, Primary

PASSES_MAX = 8


@dataclass(frozen=True)
class Update:
    """The primary's global objects, all as of ``index``."""

    primary: Primary
    cluster: str
    index: int
    buckets: frozenset[int] | None
    """After a full comparison, the buckets that differ. ``objects`` has all of their objects. None otherwise."""
    objects: dict[ObjectKey, Any]
    """None for a deleted object."""


async def fetch(
    get_page: Callable[[ChangesRequest], Awaitable[Page]],
    request: ChangesRequest,
    decode_row: Callable[[ObjectChange], Any],
    own_digests: Callable[[], Awaitable[Sequence[int]]],
) -> Update:
    """Return what has changed since ``request.since``, or what differs if the primary's history is too short.

    Objects may change between two pages. So a pass of several pages is followed by another one that reads what has
    changed meanwhile, until a pass fits in one page. Raises NodeError.
    """
    objects: dict[ObjectKey, Any] = {}
    buckets: frozenset[int] | None = None

    async def read_rest(request: ChangesRequest, cluster: str) -> None:
        while True:
            page = await get_page(request)
            if page.cluster != cluster or page.digests or not page.index:
                raise Busy("the primary's change history expired during the synchronization")
            objects.update((change.key, decode_row(change)) for change in page.changes)
            if not page.has_more:
                return
            request = replace(request, after=page.changes[-1].key)

    for _ in range(PASSES_MAX):
        first = await get_page(request)
        request = replace(request, wait_s=0.0)
        objects.update((change.key, decode_row(change)) for change in first.changes)
        if first.digests:
            objects.clear()
            if buckets := differing(await own_digests(), first.digests):
                await read_rest(replace(request, buckets=buckets), first.cluster)
        elif first.has_more:
            await read_rest(replace(request, after=first.changes[-1].key), first.cluster)
        else:
            return Update(first.primary, first.cluster, first.index, buckets, objects)
        request = replace(request, cluster=first.cluster, since=first.index)
    raise Busy("the primary's global objects change faster than they can be read")
