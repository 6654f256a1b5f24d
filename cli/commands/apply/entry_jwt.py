"""The top-level ``JWT`` of ``service-intentions`` entries in ``lictor apply``, ``export`` and ``import``.

These commands treat each intention as one object (a `Row`), and the entry's JWT as another. In a file, the JWT is
written in a ``service-intentions`` entry, with or without ``Sources``.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator, Mapping
from typing import Any

from cli.api.client import Api
from node.api.desired_state.plan import Change, plan
from node.api.desired_state.rows import INTENTION, DesiredState, Row, entry_jwt_row
from node.migration.importing.shared_jwt import allows, by_destination, can_store_jwt, destination_of, shared_jwt_of
from raftstate.entries import INTENTIONS

Jwts = Mapping[str, Any]
"""Requirements by service; None where the entry has none."""


def entry_jwts(api: Api) -> Iterator[Row]:
    """Yield a row for each entry of the cluster that has a top-level JWT."""
    return (entry_jwt_row(row["Name"], row["JWT"]) for row in api.config.entries(INTENTIONS).rows() if row.get("JWT"))


def plan_with_entry_jwts(api: Api, desired: DesiredState, stored: list[Row], *, prune: bool) -> list[Change]:
    """Like `plan`, but including the changes of top-level JWTs."""
    before = {row.name: row.fields["JWT"] for row in entry_jwts(api)} if INTENTION in desired.kinds else {}
    services = sorted({*before, *(name for name, jwt in desired.entry_jwts.items() if jwt)})
    if not services or not can_store_jwt(api, services[0]):
        return plan(_with_inherited_jwts(desired, [], {}, desired.entry_jwts), stored, prune=prune)
    after = _resulting_jwts(desired, before, prune=prune and not desired.empty_files)
    changes = plan(_with_inherited_jwts(desired, [] if prune else stored, before, after), stored, prune=prune)
    deleted_names = {change.row.name for change in changes if change.after is None and change.row.kind == INTENTION}
    remaining_sources = by_destination(row for row in (*stored, *desired.rows) if row.name not in deleted_names)
    jwt_changes = []
    for name in services:
        if name in remaining_sources and before.get(name) != after[name]:
            old_row = entry_jwt_row(name, before[name]) if name in before else None
            jwt_changes.append(Change(old_row, entry_jwt_row(name, after[name])))
    # JWT removals go first, or new intentions would inherit the JWT. Setting a JWT goes last: its sources must exist.
    return [
        *(item for item in jwt_changes if not item.row.fields),
        *changes,
        *(item for item in jwt_changes if item.row.fields),
    ]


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
