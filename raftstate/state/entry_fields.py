"""What a ``service-intentions`` entry keeps when its sources change: its ``JWT`` and its ``Meta``.

An entry that was written whole has its ``Meta`` in its row of `EntryJwts`. Other entries have none recorded: those
from before the rule ``entry_owns_jwt_and_meta``, and those that were created with their first intention. They have
the ``Meta`` of their first source, which is recorded as soon as a change of the sources would alter it.
"""

from collections.abc import Collection

import msgspec
from msgspec import UNSET

from raftstate.model.rows.intention import Intention
from raftstate.state import entry_jwt
from raftstate.state.commands import SetEntryJwt
from raftstate.state.entry_jwt import EntryJwt, EntryJwts, sources_of
from raftstate.state.intention_tables import IntentionKey
from raftstate.state.levels import rules_of
from raftstate.state.names import require_meta, require_service_name
from raftstate.state.step import Step
from raftstate.state.store import Store

Meta = dict[str, str]


class FormerEntry(msgspec.Struct, frozen=True):
    """An entry before the running command."""

    row: EntryJwt | None
    sources: Collection[Intention]

    @property
    def meta(self) -> Meta:
        """The ``Meta`` that it was read with."""
        return _meta(self.row, self.sources)


def meta_of(store: Store, service: str) -> Meta:
    """Return the ``Meta`` of a service's entry."""
    return _meta(store.of(EntryJwts).rows.get(service), sources_of(store, service))


def _meta(row: EntryJwt | None, sources: Collection[Intention]) -> Meta:
    if row is not None and row.meta is not UNSET:
        return row.meta
    first = min(sources, key=entry_order, default=None)
    return {} if first is None else first.meta


def entry_order(source: Intention) -> tuple[int, int, str, str]:
    """Sort an entry's sources by descending precedence, as Consul does, then in the order they were written."""
    return -source.precedence, source.position, source.source_scope, source.source_name


def own_meta(store: Store, source: Intention) -> Meta:
    """Return a stored source's ``Meta``, unless that is only the copy which its entry gave it."""
    row = store.of(EntryJwts).rows.get(source.destination_name)
    if row is not None and row.meta is not UNSET:
        return {} if source.meta == row.meta else source.meta
    return {} if source.position else source.meta


def record(step: Step, row: EntryJwt) -> None:
    """Store an entry's own fields, and wake its watchers if it is now read differently."""
    store = step.store
    service = row.service
    before = _as_read(store, service)
    store.of(EntryJwts).put(service, row)
    if _as_read(store, service) != before:
        step.touch("intentions")
        step.mark(entry_jwt.has_entry(store, service), "intention-destination", service)


def _as_read(store: Store, service: str) -> object:
    if not entry_jwt.has_entry(store, service):
        return None
    return entry_jwt.displayed_jwt(store, service), meta_of(store, service)


def put(step: Step, command: SetEntryJwt, *, within_batch: bool = False) -> bool:
    """Set an entry's own fields. Until it owns them, only an entry that has sources can have a JWT."""
    store = step.store
    service = command.service
    if not rules_of(store).entry_owns_jwt_and_meta:
        if sources_of(store, service):
            entry_jwt.record(step, service, command.jwt)
        return True
    if command.jwt is not None and service != "*":
        require_service_name(service, "name of the service-intentions entry")
    old = store.of(EntryJwts).rows.get(service, EntryJwt(service))
    meta = old.meta if command.meta is None else command.meta
    require_meta(meta or {}, "entry")
    record(step, EntryJwt(service, command.jwt, meta))
    if not within_batch:
        drop_needless(step, service)
    return True


def after_source_change(step: Step) -> None:
    """Finish a command that has written or deleted one intention. Its entry keeps its JWT and its ``Meta``."""
    if not rules_of(step.store).entry_owns_jwt_and_meta:
        entry_jwt.remove_unused(step)
        return
    for service, former in former_entries(step.store).items():
        if any(source.position for source in former.sources) or not _shared_meta(step.store, service):
            _keep_meta(step, service, former)
        drop_needless(step, service)


def after_batch(step: Step, stated: Collection[str]) -> None:
    """Finish a batch, which has set the JWT of the ``stated`` services' entries.

    A batch describes the whole result. Any other entry loses its JWT if the batch has removed the last source that
    had a use for it. An entry without a recorded ``Meta`` has the one that all of its sources now share.
    """
    store = step.store
    if not rules_of(store).entry_owns_jwt_and_meta:
        entry_jwt.remove_unused(step)
        return
    for service, former in former_entries(store).items():
        sources = sources_of(store, service)
        is_emptied = bool(former.sources) and not sources
        is_unused = entry_jwt.is_used_by(former.sources) and not entry_jwt.is_used_by(sources)
        row = store.of(EntryJwts).rows.get(service)
        if row is not None and service not in stated and (is_emptied or is_unused):
            record(step, EntryJwt(service, None, row.meta))
        if _shared_meta(store, service) is None:
            _keep_meta(step, service, former)
        drop_needless(step, service)


def _shared_meta(store: Store, service: str) -> Meta | None:
    """Return the ``Meta`` that all sources have; None if they differ, or if there are none."""
    metas = [source.meta for source in sources_of(store, service)]
    return metas[0] if metas and all(meta == metas[0] for meta in metas) else None


def _keep_meta(step: Step, service: str, former: FormerEntry) -> None:
    """Record the ``Meta`` that an entry had before the command, unless it has one recorded."""
    row = step.store.of(EntryJwts).rows.get(service)
    if row is not None and row.meta is not UNSET:
        return
    if former.meta or any(source.meta for source in sources_of(step.store, service)):
        jwt = None if row is None else row.jwt
        record(step, EntryJwt(service, jwt, former.meta))


def drop_needless(step: Step, service: str) -> None:
    """Remove what an entry's row need not record. An entry without sources exists only while it has a JWT."""
    table = step.store.of(EntryJwts)
    row = table.rows.get(service)
    if row is None:
        return
    sources = sources_of(step.store, service)
    has_meta = bool(row.meta) or any(source.meta for source in sources)
    has_jwts = any(source.jwt for source in sources)
    if row.jwt is None and not (sources and (has_meta or has_jwts)):
        table.remove(service)
    elif not has_meta and row.meta is not UNSET:
        table.put(service, EntryJwt(service, row.jwt))


def former_entries(store: Store) -> dict[str, FormerEntry]:
    """Return the entries whose sources or own fields the running command has changed, by service."""
    table = store.of(EntryJwts)
    rows: dict[str, EntryJwt | None] = {}
    replaced: dict[str, dict[IntentionKey, Intention | None]] = {}
    for changed, key, old in reversed(store.undo_log):  # so that the oldest version of a row remains
        if changed is table:
            rows[key] = old
            replaced.setdefault(key, {})
        elif changed is store.intentions:
            *_, destination_service, destination = key
            if not destination_service:
                replaced.setdefault(destination, {})[key] = old
    entries = {}
    for service, old_sources in replaced.items():
        current = store.intentions.by_watch.get(("intention-destination", service), {})
        sources = [source for source in {**current, **old_sources}.values() if source is not None]
        entries[service] = FormerEntry(rows.get(service, table.rows.get(service)), sources)
    return entries
