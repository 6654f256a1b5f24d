"""Builds responses in Consul's format: JSON, an empty 200, and query headers.

Long lists are encoded in slices, so that a server's event loop can run Raft in between.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any, TypeVar

from aiohttp import web
from multidict import CIMultiDict

from node.backend import Contact
from node.http.responses.common import FreshnessRow
from raftstate.model.wire import to_json

JSON_TYPE = "application/json"
SLICE_ROWS = 128
"""A row takes about 20 to 50 us, so a slice takes far less than a heartbeat interval."""

T = TypeVar("T")


def json_response(value: Any, *, status: int = 200, headers: dict[str, str] | None = None) -> web.Response:
    """Return a JSON response; ``value`` is builtins, model values, or encoded JSON."""
    body = value if isinstance(value, bytes) else to_json(value)
    return web.Response(body=body, status=status, headers=CIMultiDict(headers or {}), content_type=JSON_TYPE)


FILTERED_HEADER = "X-Consul-Results-Filtered-By-ACLs"


def filtered_by_acls(hidden: bool) -> dict[str, str]:
    """Return the header that reports results filtered by ACLs.

    ``hidden`` must not depend on the client's own filters, or the client could use them to discover hidden data.
    """
    return {FILTERED_HEADER: "true"} if hidden else {}


def empty(headers: dict[str, str] | None = None) -> web.Response:
    """Return 200 with an empty body, as Consul does for writes without a value."""
    return web.Response(body=b"", headers=CIMultiDict(headers or {}))


def freshness(contact: Contact, consistency: str, *, index: int = 0, filtered: bool = False) -> FreshnessRow:
    """Return the query metadata that some responses include in their body."""
    return {
        "Index": index,
        "LastContact": contact.last_contact_ms * 1_000_000,
        "KnownLeader": contact.known_leader,
        "ConsistencyLevel": consistency,
        "NotModified": False,
        "Backend": 0,
        "ResultsFilteredByACLs": filtered,
    }


def query_headers(index: int, known_leader: bool, last_contact_ms: int, consistency: str) -> dict[str, str]:
    """Return a query's response headers. The index is at least 1, because a client that sends 0 does not block."""
    return {
        "X-Consul-Index": str(max(index, 1)),
        "X-Consul-KnownLeader": "true" if known_leader else "false",
        "X-Consul-LastContact": str(last_contact_ms),
        "X-Consul-Effective-Consistency": consistency,
    }


async def in_slices(rows: Sequence[T]) -> AsyncIterator[Sequence[T]]:
    """Yield the rows in slices, letting other tasks run in between."""
    for start in range(0, len(rows), SLICE_ROWS):
        if start:
            await asyncio.sleep(0)
        yield rows[start : start + SLICE_ROWS]


async def json_list(
    rows: Sequence[T], shape: Callable[[T], Any], matches: Callable[[Any], bool] | None = None
) -> bytes:
    """Return the rows as a JSON list. ``shape`` converts each row, and ``matches`` filters the converted rows."""
    if len(rows) <= SLICE_ROWS:
        return _json_slice(rows, shape, matches)
    parts = [_json_slice(part, shape, matches)[1:-1] async for part in in_slices(rows)]
    return b"[" + b",".join(filter(None, parts)) + b"]"


def _json_slice(rows: Sequence[T], shape: Callable[[T], Any], matches: Callable[[Any], bool] | None) -> bytes:
    shapes = map(shape, rows)
    return to_json(list(shapes if matches is None else filter(matches, shapes)))
