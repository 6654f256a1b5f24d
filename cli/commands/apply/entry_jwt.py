"""The top-level ``JWT`` and the ``Meta`` of ``service-intentions`` entries in ``lictor apply`` and ``export``.

These commands treat each intention as one object (a `Row`), and the entry's own fields as another. In a file, those
are written in a ``service-intentions`` entry, with or without ``Sources``.
"""

import dataclasses
from collections.abc import Iterable, Mapping
from typing import Any

from cli.api.client import Api
from cli.errors import UsageError
from node.api.desired_state.plan import Change, plan, removes_jwt
from node.api.desired_state.rows import INTENTION, DesiredState, Row, entry_jwt_row
from node.migration.importing.shared_jwt import (
    allows,
    by_destination,
    destination_of,
    shared_jwt_of,
)
from raftstate.entries import INTENTIONS

Jwts = Mapping[str, Any]
"""Requirements by service; None where the entry has none."""
FEW_DESTINATIONS_MAX = 16


def few_destinations(desired: DesiredState, *, prune: bool) -> list[str]:
    """Return the services whose intentions the files can change; none if it is better to read those of all."""
    destinations = {row.name.partition(" => ")[2] for row in desired.rows if row.kind == INTENTION}
    destinations.update(desired.fully_listed, desired.entry_jwts, desired.entry_metas)
    services = {destination.partition(":")[0] for destination in destinations}
    return [] if prune or len(services) > FEW_DESTINATIONS_MAX else sorted(services)


def entry_jwts(api: Api, services: Iterable[str] = ()) -> list[Row]:
    """Return a row for each entry that has a top-level JWT or a ``Meta``, and that the token may read.

    Without ``services``, return the rows of all.
    """
    found = [api.config.entry(INTENTIONS, name).find(absent=(403, 404)) for name in services]
    entries = filter(None, found) if found else api.config.entries(INTENTIONS).rows()
    rows = (entry_jwt_row(entry["Name"], entry.get("JWT"), entry.get("Meta") or None) for entry in entries)
    return [row for row in rows if row.fields]


def plan_with_entry_jwts(api: Api, desired: DesiredState, stored: list[Row], *, prune: bool) -> list[Change]:
    """Like `plan`, but including the changes of the entries' own fields."""
    before = {}
    if INTENTION in desired.kinds:
        before = {row.name: row for row in entry_jwts(api, few_destinations(desired, prune=prune))}
    metas = _resulting_metas(desired, before.values(), prune=prune and not desired.empty_files)
    services = sorted({*before, *_names_with(desired.entry_jwts), *_names_with(metas)})
    if not services:
        return plan(_with_inherited_jwts(desired, [], {}, desired.entry_jwts), stored, prune=prune)
    old_jwts = {name: row.fields["JWT"] for name, row in before.items() if "JWT" in row.fields}
    jwts = _resulting_jwts(desired, old_jwts, prune=prune and not desired.empty_files)
    changes = plan(_with_inherited_jwts(desired, [] if prune else stored, old_jwts, jwts), stored, prune=prune)
    deleted_names = {change.row.name for change in changes if change.after is None and change.row.kind == INTENTION}
    former_sources = by_destination(stored)
    remaining_sources = by_destination(row for row in (*stored, *desired.rows) if row.name not in deleted_names)
    entry_changes = []
    for name in services:
        old = before.get(name)
        new = entry_jwt_row(name, jwts.get(name), metas.get(name))
        if name in remaining_sources:
            is_needed = new.fields != (old.fields if old else {})
        elif "JWT" in new.fields:  # a batch that deletes an entry's last source removes a JWT that it does not set
            is_needed = name in former_sources or new != old
        elif desired.entry_metas.get(name):
            raise UsageError(f"{INTENTIONS} {name} has a Meta, but no source and no JWT: add one, or remove it")
        else:
            is_needed = old is not None and name not in former_sources
            new = entry_jwt_row(name, None)
        if is_needed:
            entry_changes.append(Change(old, new))
    # JWT removals go first, or new intentions would inherit the JWT. Setting a JWT goes last: its sources must exist.
    return [
        *(item for item in entry_changes if removes_jwt(item)),
        *changes,
        *(item for item in entry_changes if not removes_jwt(item)),
    ]


def _names_with(values: Mapping[str, Any]) -> list[str]:
    return [name for name, value in values.items() if value]


def _resulting_metas(desired: DesiredState, before: Iterable[Row], *, prune: bool) -> dict[str, Any]:
    """Return the resulting ``Meta`` of the entries. Pruning keeps one that a source in the files has too."""
    sources = by_destination(desired.rows)
    retained_metas = {}
    for entry in before:
        meta = entry.fields.get("Meta")
        if not prune or any(source.fields.get("Meta") == meta for source in sources.get(entry.name, ())):
            retained_metas[entry.name] = meta
    return retained_metas | desired.entry_metas


def _resulting_jwts(desired: DesiredState, before: Jwts, *, prune: bool) -> Jwts:
    """Return the resulting top-level JWTs. Pruning keeps a JWT that every source in the files requires."""
    sources = by_destination(desired.rows)
    retained_jwts = {}
    for name, jwt in before.items():
        is_retained = not prune or shared_jwt_of(sources.get(name, ())) == jwt
        retained_jwts[name] = jwt if is_retained else None
    return retained_jwts | desired.entry_jwts


def _with_inherited_jwts(desired: DesiredState, stored: list[Row], before: Jwts, after: Jwts) -> DesiredState:
    """Return the files' rows with the entry's JWT on each source that has none.

    If the entry's JWT changes, stored sources that inherit it are included too.
    """
    listed_names = {row.name for row in desired.rows if row.kind == INTENTION}
    rows = []
    for row in desired.rows:
        if allows(row) and "JWT" not in row.fields:
            row = _with_jwt(row, after.get(destination_of(row)))
        rows.append(row)
    for name, sources in by_destination(stored).items():
        if name in after and name not in desired.fully_listed and before.get(name) != after[name]:
            unlisted_rows = (row for row in sources if row.name not in listed_names and allows(row))
            rows += (
                _with_jwt(row, after[name]) for row in unlisted_rows if row.fields.get("JWT") == before.get(name)
            )
    return dataclasses.replace(desired, rows=rows)


def _with_jwt(row: Row, jwt: Any) -> Row:
    fields = {name: value for name, value in row.fields.items() if name != "JWT"}
    return dataclasses.replace(row, fields={**fields, "JWT": jwt} if jwt else fields)
