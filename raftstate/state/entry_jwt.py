"""The top-level ``JWT`` of ``service-intentions`` entries.

Each intention carries the requirement that is enforced for it, so sidecars never read this table. The table records
the requirement that applies to a source without a ``JWT`` of its own. Below `SINCE_LEVEL` nothing is recorded, and
the top-level ``JWT`` is the requirement that all sources share.
"""

from __future__ import annotations

from collections.abc import Collection

import msgspec

from raftstate.model.rows.intention import Intention
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.model.wire import Wire
from raftstate.state.commands import SetEntryJwt
from raftstate.state.levels import level_of
from raftstate.state.step import Step
from raftstate.state.store import Store
from raftstate.state.table import Table

SINCE_LEVEL = 2


class EntryJwt(Wire, frozen=True):
    """The top-level ``JWT`` of one service's entry."""

    service: str
    jwt: JwtRequirement | None = msgspec.field(default=None, name="JWT")
    """None: the entry has none, even if all of its sources share a requirement."""


class EntryJwts(Table[str, EntryJwt]):
    """Top-level JWTs by destination service, for services whose intentions require a JWT."""

    name, row_type, keyed_by, since_level = "entry-jwts", EntryJwt, "service", SINCE_LEVEL


def is_recorded(store: Store) -> bool:
    """Whether the cluster records top-level JWTs."""
    return level_of(store) >= SINCE_LEVEL


def stored_jwt(store: Store, service: str) -> JwtRequirement | None:
    """Return the top-level JWT that a service's entry was written with."""
    if (row := store.of(EntryJwts).rows.get(service)) is not None:
        return row.jwt
    sources = _sources(store, service)
    shared = next((source.jwt for source in sources), None)
    return shared if shared is not None and all(source.jwt == shared for source in sources) else None


def displayed_jwt(store: Store, service: str) -> JwtRequirement | None:
    """Return the top-level JWT to show when the entry is read.

    An entry cannot express that a source is exempt. If a source is exempt, this returns None, and the requirement is
    shown on each of the other sources instead.
    """
    jwt = stored_jwt(store, service)
    if jwt is None or any(source.jwt is None and not source.denies for source in _sources(store, service)):
        return None
    return jwt


def record(step: Step, service: str, jwt: JwtRequirement | None) -> None:
    """Record the top-level JWT of a service's entry, if the cluster's level allows it."""
    table, row = step.store.of(EntryJwts), EntryJwt(service, jwt)
    if not is_recorded(step.store) or table.rows.get(service) == row:
        return
    before = displayed_jwt(step.store, service)
    table.put(service, row)
    if displayed_jwt(step.store, service) != before:
        step.touch("intentions")
        step.touch("intention-destination", service)


def preserve(step: Step, changed: Intention) -> None:
    """Record the top-level JWT before one source is written or removed, so that the change cannot alter it."""
    if not changed.destination_service:
        jwt = stored_jwt(step.store, changed.destination_name)
        if jwt is not None or changed.jwt is not None:
            record(step, changed.destination_name, jwt)


def put(step: Step, command: SetEntryJwt) -> bool:
    """Set the top-level JWT of an entry that has sources."""
    if _sources(step.store, command.service):
        record(step, command.service, command.jwt)
    return True


def remove(step: Step, service: str) -> None:
    """Remove what is recorded for a service."""
    step.store.of(EntryJwts).remove(service)


def remove_unused(step: Step) -> None:
    """Remove the JWT of each entry whose sources are all exempt or have all been deleted.

    As in Consul, deleting the last source deletes the entry.
    """
    for service in list(step.store.of(EntryJwts).rows):
        sources = _sources(step.store, service)
        only_denials = bool(sources) and all(source.denies for source in sources)
        if not only_denials and not any(source.jwt for source in sources):
            remove(step, service)


def _sources(store: Store, service: str) -> Collection[Intention]:
    return store.intentions.by_watch.get(("intention-destination", service), {}).values()
