"""Reads a consistent set of global objects from the primary, in as many pages as that takes."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

from msgspec.structs import replace

from node.errors import Busy
from node.replication.messages import ChangesRequest, Page
from raftstate.model.replication import ObjectChange, ObjectKey, Primary

PASSES_MAX = 8


@dataclass(frozen=True)
class Update:
    """The primary's global objects, all as of ``index``."""

    primary: Primary
    cluster: str
    index: int
    is_full: bool
    """Whether ``objects`` has all objects, rather than the changed ones."""
    objects: dict[ObjectKey, Any]
    """None for a deleted object."""


async def fetch(
    get_page: Callable[[ChangesRequest], Awaitable[Page]],
    request: ChangesRequest,
    decode_row: Callable[[ObjectChange], Any],
) -> Update:
    """Return what has changed since ``request.since``, or everything if the primary's history is too short. Raises
    NodeError.

    Objects may change between two pages. So a pass of several pages is followed by another one that reads what has
    changed meanwhile, until a pass fits in one page.
    """
    objects: dict[ObjectKey, Any] = {}
    is_full = False
    for _ in range(PASSES_MAX):
        first = page = await get_page(request)
        if first.is_full:
            objects, is_full = {}, True
        objects.update((change.key, decode_row(change)) for change in page.changes)
        if not first.has_more:
            return Update(first.primary, first.cluster, first.index, is_full, objects)
        request = replace(request, wait_s=0.0, since=0 if first.is_full else request.since)
        while page.has_more:
            page = await get_page(replace(request, after=page.changes[-1].key))
            if (page.cluster, page.is_full) != (first.cluster, first.is_full):
                raise Busy("the primary's change history expired during the synchronization")
            objects.update((change.key, decode_row(change)) for change in page.changes)
        request = replace(request, cluster=first.cluster, since=first.index)
    raise Busy("the primary's global objects change faster than they can be read")
