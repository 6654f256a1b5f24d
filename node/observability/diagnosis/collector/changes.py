"""Reads the history for a diagnosis: the recent changes to the objects that ``lictor why`` blames."""

import asyncio
import shlex
import time
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from node.backend.acl.tokens import caller_token
from node.backend.protocol import history_rpcs as h
from node.backend.protocol.declarations import call_operator
from node.errors import NodeError
from node.observability.diagnosis.advice import Call, Denial, undone
from node.observability.diagnosis.collector import Collector
from node.observability.diagnosis.findings import Reason
from node.observability.diagnosis.routing import CHAIN_KINDS
from node.observability.diagnosis.rules import duration
from node.observability.history.rows import row_of
from raftstate.entries.gateway_routes import ROUTE_KINDS
from raftstate.model.values.times import parse_time

RECENT_S = 24 * 3600.0
ENTRIES_MAX = 200
CHANGES_MAX = 3
TIMEOUT_S = 4.0
_ROUTING_CAUSES = ("route", "not-registered", "errors")

Suspect = tuple[h.Entry, h.RowChange]


class RecentChanges(NamedTuple):
    """Descriptions of changes: the one to undo, and then the newest first."""

    texts: list[str]
    undo_index: int = 0
    undo_id: str = ""
    undo_object: str = ""
    """The write and the object of the first one, if undoing it is advised."""
    remedy: str = ""
    """The reason's remedy, or the undo if that allows less."""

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


async def recent_changes(collector: Collector, reason: Reason) -> RecentChanges:
    """Describe the last change of each object that a diagnosis blames."""
    objects = reason.objects
    entries = await recent_entries(collector, h.Selector(objects, is_exact=True)) if objects else []
    suspects = list(_suspects(entries, objects, reason.cause))
    undo = None
    remedy = reason.remedy
    if isinstance(reason, Denial) and (fix := await _undo_that_fixes(collector, reason.call, suspects)):
        undo, after = fix
        if _has_conditions(after) and not _has_conditions(reason.call):  # the remedy is a plain intention
            command = shlex.join(("lictor", "undo", undo[0].id, undo[1].object))
            remedy = f"bring back the earlier permissions or ports: {command}"
    elif suspects and reason.cause != "denied" and _can_undo_untried(suspects[0][1]):
        undo = suspects[0]
    suspects.sort(key=lambda suspect: suspect is not undo)
    texts = [_describe(*suspect) for suspect in suspects[:CHANGES_MAX]]
    if undo is None:
        return RecentChanges(texts, remedy=remedy)
    entry, change = undo
    return RecentChanges(texts, entry.index, entry.id, change.object, remedy)


def _can_undo_untried(change: h.RowChange) -> bool:
    return change.can_undo and change.kind not in (h.INTENTION, h.ENTRY_JWT)


def _has_conditions(call: Call) -> bool:
    """Whether the intentions allow less than a plain one would."""
    decision = call.decision()
    return bool(decision.permissions or (decision.intention and decision.intention.ports))


async def _undo_that_fixes(
    collector: Collector, call: Call, suspects: Sequence[Suspect]
) -> tuple[Suspect, Call] | None:
    """Return the change of the most specific intention whose undo lets the call pass, and the call afterwards."""
    undoable = {suspect[1].object: suspect for suspect in suspects if suspect[1].can_undo}
    with suppress(NodeError, TimeoutError):  # an undo that cannot be tried is not offered
        async with asyncio.timeout(TIMEOUT_S):
            for suspect in filter(None, map(undoable.get, call.own_objects())):
                if after := await _after_undo(collector, call, *suspect):
                    return suspect, after
    return None


async def _after_undo(collector: Collector, call: Call, entry: h.Entry, change: h.RowChange) -> Call | None:
    """Try the plan that ``lictor undo`` would make."""
    request = h.PlanUndo(caller_token.get(), entry.index, id=entry.id, selector=h.Selector((change.object,)))
    plan = msgspec.convert(await call_operator(collector.unfiltered, request), h.UndoPage)
    if plan.obstacles or any(item.kind != h.INTENTION for item in plan.reversals):
        return None
    removed = [row_of(h.INTENTION, item.current) for item in plan.reversals if item.current]
    added = [row_of(h.INTENTION, item.target) for item in plan.reversals if item.target]
    return undone(call, removed, added)


def _suspects(entries: Sequence[h.Entry], objects: tuple[str, ...], cause: str) -> Iterator[Suspect]:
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
