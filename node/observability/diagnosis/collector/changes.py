"""Reads the history for a diagnosis: the recent changes to the objects that ``lictor why`` blames."""

import asyncio
import time
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import msgspec

from node.backend.acl.tokens import caller_token
from node.backend.protocol import history_rpcs as h
from node.backend.protocol.declarations import call_operator
from node.errors import NodeError
from node.observability.diagnosis.collector import Collector
from node.observability.diagnosis.routing import CHAIN_KINDS
from node.observability.diagnosis.rules import duration
from raftstate.entries.gateway_routes import ROUTE_KINDS
from raftstate.model.values.times import parse_time

RECENT_S = 24 * 3600.0
ENTRIES_MAX = 200
CHANGES_MAX = 3
TIMEOUT_S = 4.0
_ROUTING_CAUSES = ("route", "not-registered", "errors")


class RecentChanges(NamedTuple):
    """Descriptions of changes, the newest first."""

    texts: list[str]
    undo_index: int = 0
    undo_id: str = ""
    undo_object: str = ""
    """The write and the object of the first one, if it can be undone."""

    @property
    def fields(self) -> dict[str, Any]:
        """Its fields in a response."""
        fields = self._asdict()
        return {"changes": fields.pop("texts"), **fields}


async def recent_entries(collector: Collector, selector: h.Selector) -> list[h.Entry]:
    """Return the last day's entries that the token may read, the newest first; none if they are unavailable."""
    since = time.time() - RECENT_S
    query = h.ListHistory(caller_token.get(), selector, since=since, limit=ENTRIES_MAX, stale=True, omits_values=True)
    try:
        async with asyncio.timeout(TIMEOUT_S):
            return msgspec.convert(await call_operator(collector.unfiltered, query), h.Entries).entries
    except NodeError, TimeoutError:
        return []


async def recent_changes(collector: Collector, objects: tuple[str, ...], cause: str) -> RecentChanges:
    """Describe the last change of each object that a diagnosis with this cause blames."""
    entries = await recent_entries(collector, h.Selector(objects, is_exact=True)) if objects else []
    suspects = list(_suspects(entries, objects, cause))[:CHANGES_MAX]
    texts = [_describe(entry, change) for entry, change in suspects]
    if not suspects or not suspects[0][1].can_undo:
        return RecentChanges(texts)
    entry, change = suspects[0]
    return RecentChanges(texts, entry.index, entry.id, change.object)


def _suspects(
    entries: Sequence[h.Entry], objects: tuple[str, ...], cause: str
) -> Iterator[tuple[h.Entry, h.RowChange]]:
    remaining = set(objects)
    for entry in entries:
        for change in entry.changes:
            if change.kind == h.SNAPSHOT:  # it may have undone the older changes
                yield entry, change
                return
            if change.object in remaining and _can_explain(change, cause):
                remaining.remove(change.object)
                if change.cause != h.IMPORTED:
                    yield entry, change


def _can_explain(change: h.RowChange, cause: str) -> bool:
    if change.kind == h.SERVICE:  # only if no instance is left: the newest one is often the healthy one
        return change.action == h.DEREGISTERED and cause == "not-registered"
    # A route only leads calls to a denial or to an instance that is down, so undoing it is not the fix for those.
    return cause in _ROUTING_CAUSES or change.kind not in (*CHAIN_KINDS, *ROUTE_KINDS)


def _describe(entry: h.Entry, change: h.RowChange) -> str:
    what = "a snapshot" if change.kind == h.SNAPSHOT else change.object
    if change.instance:
        what = f"the instance {change.node}/{change.instance} of {what}"
    action = h.DELETED if change.action == h.DEREGISTERED else change.action
    age = duration(max(0.0, time.time() - parse_time(entry.time)))
    return f"{what} was {action} {age} ago by {entry.actor.who_and_where}"
