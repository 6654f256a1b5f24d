"""The top-level ``JWT`` of ``service-intentions`` entries.

Each intention carries the requirement that is enforced for it, so sidecars never read this table. The table records
the requirement that applies to a source without a ``JWT`` of its own. `raftstate.state.entry_fields` decides what an
entry keeps when its sources change.
"""

from collections.abc import Collection, Mapping
from typing import ClassVar

import msgspec

from raftstate.model.rows.intention import Intention
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.model.wire import Wire
from raftstate.state.changes import WatchKey
from raftstate.state.levels import rules_of
from raftstate.state.step import Step
from raftstate.state.store import Store
from raftstate.state.table import Table


class EntryJwt(Wire, frozen=True):
    """The top-level ``JWT`` and the ``Meta`` of one service's entry."""

    field_levels: ClassVar[Mapping[str, int]] = {"meta": 10}
    service: str
    jwt: JwtRequirement | None = msgspec.field(default=None, name="JWT")
    """None: the entry has none, even if all of its sources share a requirement."""
    meta: dict[str, str] | msgspec.UnsetType = msgspec.UNSET
    """Unset: the entry has the ``Meta`` of its first source."""


class EntryJwts(Table[str, EntryJwt]):
    """The entries' own fields by destination service, for services whose intentions have a JWT or metadata."""

    name, row_type, keyed_by, since_level = "entry-jwts", EntryJwt, "service", 2


def is_recorded(store: Store) -> bool:
    """Whether the cluster records top-level JWTs."""
    return rules_of(store).records_entry_jwt


def has_entry(store: Store, service: str) -> bool:
    """Whether a service has an entry: it has sources, or a JWT that has outlasted them."""
    if sources_of(store, service):
        return True
    row = store.of(EntryJwts).rows.get(service)
    return row is not None and row.jwt is not None and rules_of(store).entry_owns_jwt_and_meta


def mark_changed(step: Step, watch: WatchKey) -> None:
    """Mark one of an intention's watch keys. That of an entry without sources still has something to read."""
    is_entry = watch[0] == "intention-destination" and len(watch) == 2
    has_rows = has_entry(step.store, watch[1]) if is_entry else watch in step.store.intentions.by_watch
    step.mark(has_rows, *watch)


def stored_jwt(store: Store, service: str) -> JwtRequirement | None:
    """Return the top-level JWT that a service's entry was written with."""
    if (row := store.of(EntryJwts).rows.get(service)) is not None:
        return row.jwt
    sources = sources_of(store, service)
    shared = next((source.jwt for source in sources), None)
    return shared if shared is not None and all(source.jwt == shared for source in sources) else None


def displayed_jwt(store: Store, service: str) -> JwtRequirement | None:
    """Return the top-level JWT to show when the entry is read.

    An entry cannot express that a source is exempt. If a source is exempt, this returns None, and the requirement is
    shown on each of the other sources instead.
    """
    jwt = stored_jwt(store, service)
    if jwt is None or any(source.jwt is None and not source.denies for source in sources_of(store, service)):
        return None
    return jwt


def record(step: Step, service: str, jwt: JwtRequirement | None) -> None:
    """Record the top-level JWT of a service's entry, if the cluster's level allows it."""
    table = step.store.of(EntryJwts)
    old = table.rows.get(service)
    row = EntryJwt(service, jwt, msgspec.UNSET if old is None else old.meta)
    if not is_recorded(step.store) or old == row:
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


def remove(step: Step, service: str) -> None:
    """Remove what is recorded for a service."""
    had_entry = has_entry(step.store, service)
    step.store.of(EntryJwts).remove(service)
    if had_entry and not has_entry(step.store, service):
        step.touch("intentions")
        step.touch_deleted("intention-destination", service)


def remove_unused(step: Step) -> None:
    """Remove the JWT of each entry whose sources are all exempt or deleted. Only until entries own their JWT."""
    for service in list(step.store.of(EntryJwts).rows):
        if not is_used_by(sources_of(step.store, service)):
            remove(step, service)


def is_used_by(sources: Collection[Intention]) -> bool:
    """Whether these sources have a use for their entry's JWT: there are some, and they are not all exempt."""
    only_denials = bool(sources) and all(source.denies for source in sources)
    return only_denials or any(source.jwt for source in sources)


def sources_of(store: Store, service: str) -> Collection[Intention]:
    """Return the sources of a service's entry."""
    return store.intentions.by_watch.get(("intention-destination", service), {}).values()
