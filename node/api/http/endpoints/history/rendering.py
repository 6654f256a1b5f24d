"""Shows recorded rows in the form that ``lictor apply`` gives them."""

from collections.abc import Iterable, Mapping
from datetime import UTC, datetime
from typing import Any

import msgspec
from aiohttp import web

from node.api.desired_state import rows
from node.api.http.endpoints.acl.crud import policy_names
from node.api.http.endpoints.history.diff import diff
from node.api.http.requests.context import Context
from node.api.http.requests.permit import PRINCIPAL
from node.api.http.responses.history import HistoryChange, HistoryEntry, HistoryGap, HistoryListing
from node.backend.protocol import history_rpcs as h
from node.observability.audit_log.writes import as_shown
from node.observability.history.rows import row_of
from node.observability.traffic.merge import time_text
from node.tasks import WorkerThread
from raftstate.acl import READ
from raftstate.acl.rules import INTENTION
from raftstate.model.wire import from_fields_of

THREAD = WorkerThread("history-api")
_RESOURCES = ("key", "service", "node", INTENTION, "acl", "operator", "mesh")


def is_restricted(request: web.Request) -> bool:
    """Whether there can be changes that the request's token may not read."""
    principal = request.get(PRINCIPAL)
    return principal is not None and not all(principal.authorizer.allows_all(name, READ) for name in _RESOURCES)


def desired_row(
    kind: str, recorded: Any, policies: Mapping[str, str], *, with_checks: bool = False
) -> rows.Row | None:
    """Convert a recorded row. ``policies`` has the names of policies by ID."""
    if recorded is None:
        return None
    match kind:
        case h.QUERY:
            return rows.Row(kind, recorded["Name"], _set_fields(recorded, "ID", "Name"))
        case h.SERVICE:
            service = recorded["Service"]
            checks = {check["CheckID"]: check["Status"] for check in recorded["Checks"]} if with_checks else {}
            return rows.Row(
                kind, service["Service"], _set_fields(service | {"Checks": checks}, "Node", "ID", "Service")
            )
        case h.KEY:
            return rows.stored_key(recorded["Key"], recorded["Value"] or b"", recorded["Flags"])
        case h.INTENTION:
            return rows.intention_from_api(msgspec.to_builtins(as_shown(row_of(kind, recorded))))
        case h.ENTRY_JWT:
            return rows.entry_jwt_row(recorded["Service"], recorded["JWT"], recorded.get("Meta"))
        case h.POLICY:
            return rows.policy_from_api(recorded)
        case h.ROLE:
            links = [{"Name": policies.get(id, id)} for id in recorded["Policies"]]
            return rows.role_from_api(recorded | {"Policies": links})
    return rows.entry_from_api(recorded["Entry"] | {"Kind": kind, "Name": recorded["Name"], "ModifyIndex": 0})


def _set_fields(row: Mapping[str, Any], *names: str) -> dict[str, Any]:
    """Return the fields that have a value, except for indexes and ``names``."""
    omitted = (*names, "CreateIndex", "ModifyIndex")
    fields = {name: _set_fields(value) if isinstance(value, dict) else value for name, value in row.items()}
    return {name: value for name, value in fields.items() if value and name not in omitted}


async def policies_for(ctx: Context, changes: Iterable[h.RowChange]) -> Mapping[str, str]:
    """Return the names of the policies, if any change needs them."""
    return await policy_names(ctx) if any(change.kind == h.ROLE for change in changes) else {}


def render_change(change: h.RowChange, policies: Mapping[str, str]) -> HistoryChange:
    """Return a change with its diff."""
    sides = change.before, change.after
    old, new = (desired_row(change.kind, side, policies, with_checks=None in sides) for side in sides)
    before = old.fields if old else None
    after = new.fields if new else None
    if old and new and old.name != new.name:
        before = {"Name": old.name, **old.fields}
        after = {"Name": new.name, **new.fields}
    lines = diff(before, after)
    details = change.withheld, change.node, change.instance, change.detail, change.note, change.can_undo
    time = datetime.fromtimestamp(change.time, UTC).isoformat(timespec="milliseconds") if change.time else ""
    return HistoryChange(change.object, change.action, before, after, lines, *details, change.id, time)


async def render_listing(ctx: Context, request: web.Request, found: h.Entries) -> HistoryListing:
    """Return the response for a server's entries."""
    policies = await policies_for(ctx, (change for entry in found.entries for change in entry.changes))

    def render(entry: h.Entry) -> HistoryEntry:
        return from_fields_of(HistoryEntry, entry, changes=[render_change(item, policies) for item in entry.changes])

    entries = await THREAD.run(lambda: list(map(render, found.entries)))
    gaps = [HistoryGap(time_text(gap.since), time_text(gap.until), gap.reason, gap.last_index) for gap in found.gaps]
    return HistoryListing(entries, found.more, gaps, found.keeps_values, is_restricted(request), found.next_before)
