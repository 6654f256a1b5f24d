"""Intention commands and queries.

A *reference* is a source or destination as the user wrote it: a service, an instance or ``*``. It is resolved when
the command is applied, and stored in resolved form. An intention's *entry* is its destination's
``service-intentions``.

Source of the formats and the sort order: Consul's ``/v1/connect/intentions``. Instance intentions are a Lictor
extension; see ``docs/design/identity.md``.
"""

from collections.abc import Iterable
from typing import Any

import msgspec

from raftstate.model.rows.intention import (
    ALLOW,
    ALLOW_JWT,
    DENY,
    WILDCARD,
    HTTPMatch,
    Intention,
    Permission,
    as_stored,
    as_written,
    keeps_ports,
    precedence,
    split_peer_reference,
    with_jwt,
)
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.model.rows.ports import port_names_problem
from raftstate.model.rows.registration_limits import is_mesh_name
from raftstate.model.values.clusters import cluster_name_problem
from raftstate.state import entry_fields, entry_jwt, exports
from raftstate.state.catalog_tables import INSTANCE_LIST
from raftstate.state.changes import WatchKey, folded
from raftstate.state.commands import DeleteIntention, UpsertIntention
from raftstate.state.intention_tables import intention_key, intention_watch_keys
from raftstate.state.names import require_description, require_meta, require_name, require_service_name, require_text
from raftstate.state.refusal import AMBIGUOUS, CONFLICT, INVALID, Refused
from raftstate.state.result import ReadResult
from raftstate.state.step import Step, to_plain
from raftstate.state.store import Store

PERMISSIONS_MAX = 128
DESCRIPTION_MAX = 512
PATTERN_MAX = 4096
"""The maximum length of a path or header value, in characters."""

Side = tuple[str, str]
"""A source or destination as (service, name). ``service`` is set only if ``name`` is an instance."""


def upsert(step: Step, command: UpsertIntention, *, within_batch: bool = False) -> Any:
    """Create or change an intention."""
    intention = resolve_intention(step.store, command.intention, resolve=command.resolve)
    if command.intention.ports is msgspec.UNSET:
        intention = _with_stored_ports(step.store, intention)
    intention = with_jwt(intention, _jwt_of(step.store, intention, within_batch=within_batch))
    entry_jwt.preserve(step, intention)
    stored = to_plain(put(step, command, intention))
    if not within_batch:
        entry_fields.after_source_change(step)
    return stored


def put(step: Step, command: UpsertIntention, intention: Intention) -> Intention:
    """Store ``intention``, which is the command's intention after resolution and validation."""
    intentions = step.store.intentions
    key, intention = intention_key(intention), as_stored(intention)
    same_pair = intentions.rows.get(key)
    by_id = intentions.by_id.get(intention.id) if intention.id else None
    old = by_id or same_pair
    if same_pair is not None and (not command.replace or (by_id is not None and by_id.id != same_pair.id)):
        raise Refused(CONFLICT, f"duplicate intention found: {describe(same_pair)} exists with ID {same_pair.id}")
    if old is None:
        require_name(intention.id, "intention id")
        row = msgspec.structs.replace(intention, created_at=step.at, updated_at=step.at)
    else:
        row = msgspec.structs.replace(
            intention,
            id=old.id,
            created_at=old.created_at,
            updated_at=old.updated_at,
            position=intention.position or old.position,
        )
    stamped_row = step.stamp(row, old)
    if stamped_row is None:
        assert old is not None
        return old
    stamped_row = msgspec.structs.replace(stamped_row, updated_at=step.at)
    if old is not None and intention_key(old) != key:
        remove(step, old)
    intentions.put(key, stamped_row)
    step.touch("intentions")
    step.touch("intention", stamped_row.id)
    for watch in intention_watch_keys(key):
        step.touch(*watch)
    return stamped_row


def _replaced_by(store: Store, intention: Intention) -> Intention | None:
    return store.intentions.by_id.get(intention.id) or store.intentions.rows.get(intention_key(intention))


def _with_stored_ports(store: Store, intention: Intention) -> Intention:
    old = _replaced_by(store, intention)
    if old is None or not keeps_ports(denied=old.denies, denies=intention.denies):
        return intention
    return msgspec.structs.replace(intention, ports=old.ports)


def _jwt_of(store: Store, intention: Intention, *, within_batch: bool) -> JwtRequirement | None:
    """Return the JWT that an intention requires.

    If ``JWT`` is omitted, an existing intention keeps its requirement, and a new intention inherits the entry's
    requirement or, failing that, the requirement that all other sources share. An empty ``JWT`` exempts the source,
    except in a batch, where it means that the field was omitted.
    """
    recorded, service = entry_jwt.is_recorded(store), intention.destination_service or intention.destination_name
    if intention.jwt is not None:
        if intention.jwt.providers:
            return intention.jwt
        inherits = recorded and within_batch and not intention.destination_service
        return entry_jwt.displayed_jwt(store, service) if inherits else None
    key, old = intention_key(intention), _replaced_by(store, intention)
    entry_requirement = entry_jwt.stored_jwt(store, service) if recorded else None
    if old is not None:
        return old.jwt or (entry_requirement if old.denies else None)
    if entry_requirement is not None:
        return entry_requirement
    watch = intention_watch_keys(key)[-1]
    sibling_jwts = {row.jwt for row in store.intentions.by_watch.get(watch, {}).values()}
    return sibling_jwts.pop() if len(sibling_jwts) == 1 else None


def delete(step: Step, command: DeleteIntention, *, within_batch: bool = False) -> bool:
    """Delete an intention by id or pair."""
    intentions = step.store.intentions
    if command.id:
        row = intentions.by_id.get(command.id)
    else:
        rows = find_exact(step.store, command.source, command.destination)
        if len(rows) > 1:
            matches = "; ".join(f"{describe(row)} (ID {row.id})" for row in rows)
            raise Refused(AMBIGUOUS, f"several intentions match; specify the ID or service:instance: {matches}")
        row = rows[0] if rows else None
    if row is None:
        return False
    entry_jwt.preserve(step, row)
    remove(step, row)
    if not within_batch:
        entry_fields.after_source_change(step)
    return True


def remove(step: Step, row: Intention) -> None:
    """Remove an intention that is stored."""
    intentions, key = step.store.intentions, intention_key(row)
    intentions.remove(key)
    step.touch("intentions")
    step.touch_deleted("intention", row.id)
    for watch in intention_watch_keys(key):
        entry_jwt.mark_changed(step, watch)


def stored_for_pair(store: Store, command: UpsertIntention) -> Intention | None:
    """Return the stored intention that has the command's source and destination."""
    return store.intentions.rows.get(
        intention_key(resolve_intention(store, command.intention, resolve=command.resolve))
    )


def resolve_intention(store: Store, intention: Intention, *, resolve: bool) -> Intention:
    """Validate an intention, and resolve its source and destination."""
    intention = as_written(intention)
    if problem := port_names_problem(intention.ports or ()):
        raise Refused(INVALID, f"intention Ports: {problem}")
    if intention.source_peer:
        source_service, source = _peer_source(intention)
    else:
        source_service, source = _side(store, intention.source_service, intention.source_name, "source", resolve)
    destination_service, destination = _side(
        store, intention.destination_service, intention.destination_name, "destination", resolve
    )
    for namespace in (intention.source_ns, intention.destination_ns):
        if namespace not in ("", "default"):
            reason = "Namespaces is a Consul Enterprise feature"  # Consul's words, which clients compare
            raise Refused(INVALID, f"namespace {namespace!r} is not supported: only 'default' exists ({reason})")
    if intention.source_type not in ("", "consul"):
        raise Refused(INVALID, f"SourceType must be 'consul', not {intention.source_type!r}")
    require_description(intention.description, "intention description", DESCRIPTION_MAX)
    require_meta(intention.meta, "intention")
    _require_action(intention)
    row = msgspec.structs.replace(
        intention,
        source_service=source_service,
        source_name=source,
        source_peer=intention.source_peer.lower(),
        destination_service=destination_service,
        destination_name=destination,
        source_ns="default",
        destination_ns="default",
        source_type="consul",
        ports=intention.ports or msgspec.UNSET,
    )
    return msgspec.structs.replace(row, precedence=precedence(row))


def _peer_source(intention: Intention) -> Side:
    """Validate a source in a peer. The local catalog says nothing about it."""
    if problem := cluster_name_problem(intention.source_peer):
        raise Refused(INVALID, f"the intention's peer {problem}")
    if intention.source_service:
        raise Refused(INVALID, "a source in a peer must be a service or '*', not an instance")
    if intention.source_name != WILDCARD:
        require_service_name(intention.source_name, "intention source")
    return "", intention.source_name


def _side(store: Store, service: str, name: str, what: str, resolve: bool) -> Side:
    """Validate and resolve a source or destination. ``what`` names it in error messages."""
    if not service:
        if resolve:
            service, name = resolve_reference(store, name, what)
        elif ":" in name:
            service, _, name = name.partition(":")
    require_name(name, f"intention {what}")
    if service:
        require_service_name(service, f"intention {what} service")
        if name == WILDCARD:
            raise Refused(
                INVALID, f"'{service}:*' is not a valid instance: use {service!r} to match all of its instances"
            )
    elif name != WILDCARD:
        require_service_name(name, f"intention {what}")
    return service, name


def resolve_reference(store: Store, reference: str, what: str = "reference") -> Side:
    """Resolve a reference to a service, an instance, ``*``, or a service that is not registered yet."""
    services = store.services
    if reference == WILDCARD or (reference in services.by_name and is_mesh_name(reference)):
        return "", reference
    service, colon, instance = reference.partition(":")
    if colon and service in services.by_name and is_mesh_name(service):
        return service, instance
    owners = sorted({row.service for row in services.by_id.get(reference, {}).values() if is_mesh_name(row.service)})
    if len(owners) > 1:
        forms = ", ".join(f"{owner}:{reference}" for owner in owners)
        raise Refused(
            AMBIGUOUS, f"intention {what} {reference!r} is an instance of several services: use one of {forms}"
        )
    if owners:
        return owners[0], reference
    return (service, instance) if colon else ("", reference)


def _require_action(intention: Intention) -> None:
    if not intention.permissions:
        if intention.action not in (ALLOW, DENY) and not (intention.action == ALLOW_JWT and intention.jwt):
            raise Refused(
                INVALID, f"intention Action must be allow or deny, not {intention.action!r}, or use Permissions"
            )
        return
    if intention.action:
        raise Refused(INVALID, "an intention can have either an Action or Permissions, not both")
    if len(intention.permissions) > PERMISSIONS_MAX:
        raise Refused(INVALID, f"an intention can have at most {PERMISSIONS_MAX} Permissions")
    for number, permission in enumerate(intention.permissions):
        _require_permission(permission, f"Permissions[{number}]", requirement=intention.jwt or permission.jwt)


def _require_permission(permission: Permission, where: str, *, requirement: JwtRequirement | None) -> None:
    if permission.action not in (ALLOW, DENY) and not (permission.action == ALLOW_JWT and requirement):
        raise Refused(INVALID, f"{where}.Action must be allow or deny, not {permission.action!r}")
    http = permission.http
    if sum(map(bool, (http.path_exact, http.path_prefix, http.path_regex))) > 1:
        raise Refused(INVALID, f"{where}.HTTP can have only one of PathExact, PathPrefix and PathRegex")
    for path in (http.path_exact, http.path_prefix):
        if path and not path.startswith("/"):
            raise Refused(INVALID, f"{where}.HTTP path {path!r} must begin with '/'")
    for method in http.methods:
        require_name(method, f"{where}.HTTP.Methods", length_max=32)
    for text in filter(None, _patterns(http)):
        require_text(text, f"{where}.HTTP", length_max=PATTERN_MAX)
    for header in http.header:
        require_name(header.name, f"{where}.HTTP.Header.Name")
        kinds = (header.present, header.exact, header.prefix, header.suffix, header.contains, header.regex)
        if sum(map(bool, kinds)) != 1:
            raise Refused(
                INVALID,
                f"{where}.HTTP.Header {header.name!r} needs one of Present, Exact, Prefix, Suffix, Contains, Regex",
            )
        if header.ignore_case and (header.present or header.regex):
            raise Refused(
                INVALID,
                f"{where}.HTTP.Header {header.name!r}: IgnoreCase requires Exact, Prefix, Suffix or Contains",
            )


def _patterns(http: HTTPMatch) -> Iterable[str]:
    yield from (http.path_exact, http.path_prefix, http.path_regex)
    for header in http.header:
        yield from (header.exact, header.prefix, header.suffix, header.contains, header.regex)


def describe(row: Intention) -> str:
    """Format an intention's source and destination: ``web => api``, ``web:web-1 => api``."""
    return " => ".join(sides_of(row))


def sides_of(row: Intention) -> tuple[str, str]:
    """Return an intention's source and destination, as commands take them."""
    destination = (
        f"{row.destination_service}:{row.destination_name}" if row.destination_service else row.destination_name
    )
    return row.source_reference, destination


def find_exact(store: Store, source: str, destination: str) -> list[Intention]:
    """Return the intentions that best match a pair of references.

    A plain reference matches a service first, then an instance ID, whether or not it is still registered.
    """
    rows_by_rank: dict[int, list[Intention]] = {}
    peer, peer_source = split_peer_reference(source)
    for source_service, source_name in [(None, peer_source)] if peer else _interpretations(source):
        for destination_service, destination_name in _interpretations(destination):
            for key, row in store.intentions.by_names.get((source_name, destination_name), {}).items():
                source_rank = _match_rank(source_service, row.source_service) if row.source_peer == peer else None
                destination_rank = _match_rank(destination_service, key[2])
                if source_rank is not None and destination_rank is not None:
                    rows_by_rank.setdefault(source_rank + destination_rank, []).append(row)
    return sorted(rows_by_rank[min(rows_by_rank)], key=intention_key) if rows_by_rank else []


def _interpretations(reference: str) -> list[tuple[str | None, str]]:
    """Return the possible interpretations of a reference, as (service or None, name)."""
    service, colon, instance = reference.partition(":")
    plain: list[tuple[str | None, str]] = [(None, reference)]
    return [*plain, (service, instance)] if colon and service and instance else plain


def _match_rank(requested: str | None, service: str) -> int | None:
    """Return 0 if a side matches exactly, 1 if it matches as a bare instance ID, and None if it does not match."""
    if requested is not None:
        return 0 if requested == service else None
    return 1 if service else 0


def in_order(rows: Iterable[Intention]) -> list[Intention]:
    """Sort intentions by descending precedence, then by names."""
    return sorted(
        rows,
        key=lambda row: (
            -row.precedence,
            row.destination_service,
            row.destination_name,
            row.source_scope,
            row.source_name,
        ),
    )


def list_all(store: Store) -> ReadResult:
    """All intentions, highest precedence first."""
    table = store.intentions
    if table.listing is None:  # sorting thousands takes milliseconds, and few writes affect them
        table.listing = tuple(in_order(table.rows.values()))
    return store.result(list(table.listing), ("intentions",))


def get(store: Store, id: str) -> ReadResult:
    """The intention with this ID, or None."""
    return store.result(store.intentions.by_id.get(id), ("intention", id))


def exact(store: Store, source: str, destination: str) -> ReadResult:
    """The intention that `find_exact` finds for a pair, or None. A change to any intention may wake its watcher."""
    rows = find_exact(store, source, destination)
    return store.result(rows[0] if rows else None, ("intentions",))


def match(store: Store, by: str, name: str, instance: str = "") -> ReadResult:
    """The intentions that may apply to a service as ``source`` or ``destination``, highest precedence first.

    With ``instance``, that instance's intentions are included too; ``*`` selects every instance. Sources in peers
    are omitted; see `of_peers`. Other spellings of the name are included, because their denials apply.
    """
    rows, watch = _matching(store, by, name, instance)
    return store.result(in_order(row for row in rows if not row.source_peer), *watch)


def of_peers(store: Store, name: str, instance: str = "", unexported: bool = False) -> ReadResult:
    """The intentions to a service from the peers to which it is exported; with ``unexported``, from all peers."""
    rows, watch = _matching(store, "destination", name, instance)
    consumers = exports.consumers(store, name)
    rows = [row for row in rows if row.source_peer and (unexported or row.source_peer in consumers.value)]
    return store.result(in_order(rows), *watch, *consumers.watch)


def _matching(store: Store, by: str, name: str, instance: str) -> tuple[list[Intention], list[WatchKey]]:
    if by not in ("source", "destination"):
        raise ValueError(f"'by' must be source or destination, not {by!r}")
    family = f"intention-{by}"
    watch: list[WatchKey] = [(family, name)]
    if name != WILDCARD:
        watch.append((family, WILDCARD))
        if instance:
            watch.append((family, name, instance))
    groups = store.intentions.by_folded_watch
    return [row for key in watch for row in groups.get(folded(key), {}).values()], watch


def resolve(store: Store, reference: str) -> ReadResult:
    """What a reference currently resolves to: ``{"Service", "Instance", "Exists"}``, or ``{"Error"}`` when it is
    ambiguous.
    """
    try:
        service, name = resolve_reference(store, reference)
    except Refused as refused:
        return store.result({"Error": refused.refusal.message}, (INSTANCE_LIST,))
    if service:
        exists = any(row.service == service for row in store.services.by_id.get(name, {}).values())
        value = {"Service": service, "Instance": name, "Exists": exists}
    else:
        value = {"Service": name, "Instance": "", "Exists": name == WILDCARD or name in store.services.by_name}
    return store.result(value, (INSTANCE_LIST,))
