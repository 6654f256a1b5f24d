"""Incremental updates of a sidecar's configuration, sent in place of whole sections. Pure.

Unchanged instances, routes, certificates and external services are recognized by object identity. Even among
thousands, the cost of an update is then roughly proportional to what changed.
"""

from collections.abc import Callable, Sequence
from itertools import compress, count
from operator import is_not
from typing import Any

from msgspec.structs import replace

from raftstate.model.proxy.external import ExternalService, by_name
from raftstate.model.proxy.plan import TABLES, without_tables
from raftstate.model.proxy.sidecar import (
    CertificateSplice,
    Endpoint,
    GatewayListener,
    ListenerCertificate,
    PlanChange,
    SidecarUpdate,
    SidecarUpstream,
    Splice,
    UpstreamChange,
)
from raftstate.model.rows.mesh_gateway import Route
from raftstate.model.values.keyed_changes import changed_items, with_items

Upstreams = tuple[SidecarUpstream, ...]


def _common_prefix[T](before: Sequence[T], after: Sequence[T]) -> int:
    """Return the length of the common prefix, comparing by identity."""
    return next(compress(count(), map(is_not, before, after, strict=False)), min(len(before), len(after)))


def difference[T](before: Sequence[T], after: Sequence[T]) -> list[tuple[int, int, Sequence[T]]]:
    """Return (old position, number of items removed, items inserted) for each change."""
    start = _common_prefix(before, after)
    left, right = before[start:], after[start:]
    suffix_length = _common_prefix(left[::-1], right[::-1])
    left, right = left[: len(left) - suffix_length], right[: len(right) - suffix_length]
    if not left or not right:
        return [(start, len(left), right)] if left or right else []
    positions = dict(zip(map(id, left), count(), strict=False))
    splices: list[tuple[int, int, Sequence[T]]] = []
    at = 0
    inserted_items: list[T] = []
    for item in right:
        position = positions.get(id(item), -1)
        if position < at:
            inserted_items.append(item)
            continue
        if position > at or inserted_items:
            splices.append((start + at, position - at, inserted_items))
            inserted_items = []
        at = position + 1
    if at < len(left) or inserted_items:
        splices.append((start + at, len(left) - at, inserted_items))
    return splices


def _splices[S, T](kind: Callable[..., S], before: tuple[T, ...], after: tuple[T, ...]) -> tuple[S, ...]:
    if before is after:
        return ()
    return tuple(kind(at, drop, tuple(put)) for at, drop, put in difference(before, after))


def _spliced[T](before: tuple[T, ...], splices: Sequence[Any]) -> tuple[T, ...]:
    """Apply splices to a list. Raises ValueError if they do not fit it."""
    if not splices:
        return before
    items: list[T] = []
    at = 0
    for splice in splices:
        if not at <= splice.at <= splice.at + splice.drop <= len(before):
            raise ValueError("the update does not match the list that was last received")
        items += before[at : splice.at]
        items += splice.put
        at = splice.at + splice.drop
    items += before[at:]
    return tuple(items)


class DeltaEncoder:
    """The sending end of a stream: replaces sections by what changed since it last sent them."""

    def __init__(self) -> None:
        self._upstreams: Upstreams | None = None
        self._external: dict[str, ExternalService] | None = None
        self._routes: dict[str, Route] | None = None

    def encode_delta(self, update: SidecarUpdate) -> SidecarUpdate:
        """Return the line to send for an update."""
        if update.upstreams is not None:
            before, self._upstreams = self._upstreams, update.upstreams
            if before is not None and (changes := changes_of(before, update.upstreams)) is not None:
                update = replace(update, upstreams=None, changes=changes)
        if update.external is not None:
            previous, self._external = self._external, by_name(update.external)
            if previous is not None:
                update = replace(update, external=None, external_changes=changed_items(previous, self._external))
        if update.gateway_routes is not None:
            routes, self._routes = self._routes, update.gateway_routes
            if routes is not None:
                update = replace(
                    update, gateway_routes=None, gateway_route_changes=changed_items(routes, self._routes)
                )
        return update


class DeltaDecoder:
    """The receiving end of a stream: restores whole sections, in which unchanged parts are the same objects."""

    def __init__(self) -> None:
        self._upstreams: Upstreams = ()
        self._external: dict[str, ExternalService] = {}
        self._routes: dict[str, Route] = {}

    def apply_delta(self, line: SidecarUpdate) -> SidecarUpdate:
        """Return the update in a line. Raises ValueError for changes that do not fit what was sent before."""
        if line.changes is not None:
            line = replace(line, upstreams=with_changes(self._upstreams, line.changes), changes=None)
        if line.upstreams is not None:
            self._upstreams = line.upstreams
        if line.external is not None:
            self._external = by_name(line.external)
        elif line.external_changes is not None:
            services = self._external = with_items(self._external, line.external_changes)
            line = replace(line, external=tuple(map(services.__getitem__, sorted(services))), external_changes=None)
        if line.gateway_route_changes is not None:
            routes = with_items(self._routes, line.gateway_route_changes)
            line = replace(line, gateway_routes=routes, gateway_route_changes=None)
        if line.gateway_routes is not None:
            self._routes = line.gateway_routes
        return line


def changes_of(before: Upstreams, after: Upstreams) -> tuple[UpstreamChange, ...] | None:
    """Return the changes, or None if the reader needs the whole section."""
    old_declared, new_declared = ([item for item in items if not item.on_demand] for items in (before, after))
    if [item.name for item in old_declared] != [item.name for item in new_declared]:
        return None
    old_items, new_items = ({item.name: item for item in items if item.on_demand} for items in (before, after))
    changes = [UpstreamChange(name, removed=True) for name in old_items if name not in new_items]
    changes += [UpstreamChange(name, added=item) for name, item in new_items.items() if name not in old_items]
    kept = ((old_items[name], item) for name, item in new_items.items() if name in old_items)
    for old, new in (*zip(old_declared, new_declared, strict=True), *kept):
        if old is new:
            continue
        if (change := _change_of(old, new)) != UpstreamChange(new.name):
            changes.append(change)
    return tuple(changes)


def _change_of(old: SidecarUpstream, new: SidecarUpstream) -> UpstreamChange:
    targets = changed_items(old.targets, new.targets)
    tables: dict[str, Any] = {name: changed_items(_table(old, name), _table(new, name)) for name in TABLES}
    settings = _settings_only(new)
    return UpstreamChange(
        name=new.name,
        endpoints=_splices(Splice, old.endpoints, new.endpoints),
        targets={
            id: splices
            for id, item in targets.items()
            if item is not None and (splices := _splices(Splice, old.targets.get(id, ()), item))
        },
        deregistered=_splices(Splice, old.deregistered, new.deregistered),
        settings=settings if settings != _settings_only(old) else None,
        plan=PlanChange(**tables),
        certificates=_certificate_splices(certificates_of(old.listener), certificates_of(new.listener)),
        added_targets=tuple(id for id in targets if id not in old.targets),
        removed_targets=tuple(id for id, item in targets.items() if item is None),
    )


def _certificate_splices(
    before: tuple[ListenerCertificate, ...], after: tuple[ListenerCertificate, ...]
) -> tuple[CertificateSplice, ...]:
    if before == after:
        return ()
    existing = dict(zip(before, before, strict=True))  # an equal certificate counts as the same one
    return _splices(CertificateSplice, before, tuple(map(existing.get, after, after, strict=True)))


def with_changes(before: Upstreams, changes: tuple[UpstreamChange, ...]) -> Upstreams:
    """Apply changes to the upstreams. Raises ValueError if they do not fit."""
    by_upstream = {change.name: change for change in changes if change.added is None}
    if not by_upstream.keys() <= {item.name for item in before}:
        raise ValueError("the update changes an unknown upstream")
    kept = (
        item if change is None else _apply_change(item, change)
        for item in before
        if (change := by_upstream.get(item.name)) is None or not change.removed
    )
    return (*kept, *(change.added for change in changes if change.added is not None))


def _apply_change(old: SidecarUpstream, change: UpstreamChange) -> SidecarUpstream:
    targets: dict[str, tuple[Endpoint, ...] | None] = dict.fromkeys(change.added_targets, ())
    for id, splices in change.targets.items():
        if id not in targets and id not in old.targets:
            raise ValueError("the update changes an unknown target")
        targets[id] = _spliced(old.targets.get(id, ()), splices)
    settings = change.settings or old
    plan, listener = settings.plan, settings.listener
    if plan is not None and (change.settings is not None or change.plan != PlanChange()):
        plan = replace(plan, **{name: with_items(_table(old, name), getattr(change.plan, name)) for name in TABLES})
    if change.settings is not None or change.certificates:
        listener = _with_certificates(listener, _spliced(certificates_of(old.listener), change.certificates))
    return replace(
        settings,
        endpoints=_spliced(old.endpoints, change.endpoints),
        targets=with_items(old.targets, targets | dict.fromkeys(change.removed_targets)),
        deregistered=_spliced(old.deregistered, change.deregistered),
        plan=plan,
        listener=listener,
    )


def certificates_of(listener: GatewayListener | None) -> tuple[ListenerCertificate, ...]:
    """Return the certificates that a listener serves."""
    return listener.tls.certificates if listener is not None and listener.tls is not None else ()


def _with_certificates(
    listener: GatewayListener | None, certificates: tuple[ListenerCertificate, ...]
) -> GatewayListener | None:
    if listener is None or listener.tls is None:
        return listener
    return replace(listener, tls=replace(listener.tls, certificates=certificates))


def _table(upstream: SidecarUpstream, name: str) -> dict[str, Any]:
    return getattr(upstream.plan, name) if upstream.plan is not None else {}


def _settings_only(upstream: SidecarUpstream) -> SidecarUpstream:
    plan = without_tables(upstream.plan) if upstream.plan is not None else None
    listener = _with_certificates(upstream.listener, ())
    return replace(upstream, endpoints=(), targets={}, deregistered=(), plan=plan, listener=listener)
