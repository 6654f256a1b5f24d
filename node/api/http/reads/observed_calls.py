"""Reads the body of ``/v1/mesh/seen`` in pages, because a whole record would stall the nodes that it passes."""

from collections import deque
from collections.abc import Iterator
from typing import Any

from msgspec.structs import replace

from node.api.http.reads.shared_datacenters import SharedResults, read_shared
from node.api.http.requests.context import Context
from node.backend.fairness.scheduler import pause
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.reports import GetObservedCalls
from node.errors import NodeError, Refused
from node.observability.traffic.shared_traffic import combined_seen
from raftstate.model.wire import to_json


async def observed_calls(ctx: Context, *, shared: bool, unfolded: bool) -> bytes:
    """Return the recorded calls as JSON; if ``shared``, with those of the other datacenters. Raises NodeError."""
    request = GetObservedCalls(("", ""), unfolded)
    body = await _all_pages(ctx, request)
    others = await _of_other_datacenters(ctx, request) if shared else SharedResults[Any]()
    for item in (body, *others.results.values()):
        item["Pairs"] = _drained(deque(item["Pairs"]))
    if others.results:
        body = combined_seen(body, others.results)
    pieces = [b'{"Pairs":[']
    for pair in body.pop("Pairs"):
        pieces += (b",", to_json(pair)) if len(pieces) > 1 else (to_json(pair),)
        await pause()
    rest = to_json(body | {"Unchecked": others.unchecked})
    return b"".join((*pieces, b"],", rest.removeprefix(b"{")))


def _drained[T](items: deque[T]) -> Iterator[T]:
    """Let go of one item at a time, because freeing all at once would stall the node too."""
    while items:
        yield items.popleft()


async def _of_other_datacenters(ctx: Context, request: GetObservedCalls) -> SharedResults[Any]:
    """Only the first page must arrive within the time that `read_shared` allows."""

    async def begin(other: Context) -> tuple[Context, dict[str, Any]]:
        if not other.may_read("operator", ""):
            raise Refused("Permission denied: the token lacks operator:read", http_status=403)
        return other, await call_operator(other.unfiltered, request)

    begun = await read_shared(ctx, begin)
    others = SharedResults[Any](unchecked=begun.unchecked)
    for name, (other, page) in begun.results.items():
        try:
            others.results[name] = await _all_pages(other, request, page)
        except NodeError as error:
            others.unchecked[name] = str(error)
    return others


async def _all_pages(ctx: Context, request: GetObservedCalls, first: dict[str, Any] | None = None) -> dict[str, Any]:
    page = first or await call_operator(ctx.unfiltered, request)
    pairs = page["Pairs"]
    while page.get("More"):
        await pause()
        after = pairs[-1]["Source"], pairs[-1]["Destination"]
        page = await call_operator(ctx.unfiltered, replace(request, after=after))
        pairs += page["Pairs"]
    return page | {"Pairs": pairs}
