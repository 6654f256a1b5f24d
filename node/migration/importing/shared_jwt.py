"""The JWT requirement that all sources of a service share, and that its ``service-intentions`` entry can store."""

from collections.abc import Iterable
from typing import Any

from node.api.desired_state.plan import Change
from node.api.desired_state.rows import INTENTION, Row, entry_jwt_row
from raftstate.model.rows.intention import DENY


def shared_jwt_changes(changes: Iterable[Change]) -> list[Change]:
    """If all imported sources of a service share a JWT, return the change that sets it on the entry."""
    sources = by_destination(change.after for change in changes if change.after is not None)
    shared_jwts = {name: jwt for name, rows in sources.items() if ":" not in name and (jwt := shared_jwt_of(rows))}
    return [Change(None, entry_jwt_row(name, jwt)) for name, jwt in shared_jwts.items()]


def shared_jwt_of(sources: Iterable[Row]) -> Any:
    """Return the requirement of every source that allows calls; None if they differ."""
    jwts = [row.fields.get("JWT") for row in sources if allows(row)]
    return jwts[0] if jwts and all(jwt == jwts[0] for jwt in jwts) else None


def by_destination(rows: Iterable[Row]) -> dict[str, list[Row]]:
    """Return the intentions among the rows by destination."""
    groups: dict[str, list[Row]] = {}
    for row in rows:
        if row.kind == INTENTION:
            groups.setdefault(destination_of(row), []).append(row)
    return groups


def allows(row: Row) -> bool:
    """Whether a row is an intention that allows some calls."""
    return row.kind == INTENTION and row.fields.get("Action") != DENY


def destination_of(row: Row) -> str:
    """Return an intention's destination."""
    return row.name.partition(" => ")[2]
