"""Validates that features which require HTTP, such as splits and L7 intentions, are not used on TCP services.

Consul rejects them too. With a server-first protocol, the sidecar would wait for a request while the caller waits for
the service. Lictor is more lenient in one case. If no protocol is declared, an intention's permissions imply HTTP, so
``lictor intentions create -verb`` needs no configuration entry. ``service-intentions`` entries are
validated as in Consul, where the service's defaults must be written first.

Validation happens where writes arrive, so data that is already stored keeps working and can be changed.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from msgspec.structs import replace

from node.api.http.requests.context import Context
from node.api.http.requests.errors import BadRequest
from node.backend.new_defaults import has_default
from node.backend.state_reads.read_ahead import Query
from raftstate.entries import INTENTIONS, KINDS, BadEntry
from raftstate.entries.affected import references_in
from raftstate.entries.any_case import AnyCaseEntries
from raftstate.entries.compiler import SPLITS_MAX, SPLITTER, Budget, OverBudget, compile_plan
from raftstate.entries.extensions import EXT_AUTHZ, declared_authz
from raftstate.entries.kinds.api_gateway import API_GATEWAY
from raftstate.entries.kinds.ingress_gateway import INGRESS_GATEWAY
from raftstate.entries.kinds.request_tests import REQUEST_TESTS
from raftstate.entries.kinds.service_defaults import port_protocols
from raftstate.entries.rate_limits import rate_limits
from raftstate.model.proxy.plan import HTTP_PROTOCOLS
from raftstate.model.proxy.protocol import declared_protocol
from raftstate.model.rows.intention import WILDCARD, Intention, needs_http
from raftstate.model.rows.new_defaults import NAMES_IGNORE_CASE
from raftstate.state import commands as c

SERVICE_DEFAULTS = "service-defaults"
PROXY_DEFAULTS = "proxy-defaults"
ROUTER = "service-router"
GATEWAYS = {API_GATEWAY.name: "http", INGRESS_GATEWAY.name: "tcp"}
"""The ingress gateway kinds, each with its default listener protocol."""
Entries = Mapping[tuple[str, str], Mapping[str, Any]]


async def validate_protocols(ctx: Context, *changes: Any) -> None:
    """Reject commands that would leave an HTTP-only feature on a non-HTTP service. Raises BadRequest."""
    if not any(map(can_violate, changes)):
        return
    changes = tuple([await _resolved(ctx, change) for change in changes])
    entries, l7_services, ignores_case = await _related(ctx, changes)
    if new := new_violations(changes, entries, l7_services, ignores_case=ignores_case):
        raise BadRequest(min(new))


def protocol_queries(change: Any) -> list[Query]:
    """Return the query that `validate_protocols` runs for a command, unless that names an instance."""
    return [("config.related", related_parameters([change]))] if can_violate(change) else []


def related_parameters(changes: Iterable[Any]) -> dict[str, Any]:
    """Return the parameters of the query ``config.related`` for commands whose destinations are resolved."""
    changed = set()
    services = set()
    for change in changes:
        if isinstance(change, c.UpsertIntention) and needs_http(change.intention):
            services.add(_destination(change.intention))
        elif isinstance(change, c.SetConfigEntry) and change.kind == INTENTIONS:
            services.add(change.name)
        elif isinstance(change, c.SetConfigEntry):
            changed.add((change.kind, change.name))
            services.update(references_in(change.kind, change.entry))
        elif isinstance(change, c.DeleteConfigEntry):
            changed.add((change.kind, change.name))
    return {"changed": sorted(changed), "services": sorted(services)}


async def _related(ctx: Context, changes: Iterable[Any]) -> tuple[Entries, dict[str, str], bool]:
    """Return at least the related entries and L7 intentions, and whether case is ignored."""
    if not ctx.is_remote:  # another datacenter does not reveal which entries refer to which
        related = (await ctx.unfiltered.query("config.related", related_parameters(changes))).value
        return _by_key(related["Entries"]), related["HttpIntentions"], related["IgnoresCase"]
    stored = (await ctx.unfiltered.query("config.list", {})).value
    rows = (await ctx.unfiltered.query("intentions.list", {})).decode(list[Intention])
    l7_services = {row.id: _destination(row) for row in rows if needs_http(row)}
    return _by_key(stored), l7_services, await has_default(ctx.unfiltered, NAMES_IGNORE_CASE)


def _by_key(entries: Iterable[Mapping[str, Any]]) -> Entries:
    return {(entry["Kind"], entry["Name"]): entry for entry in entries}


def new_violations(
    changes: Sequence[Any], stored: Entries, stored_l7_services: Mapping[str, str], *, ignores_case: bool
) -> set[str]:
    """Return the `violations` that commands would add. See `_apply` for ``stored_l7_services``. Pure."""
    entries = dict(stored)
    l7_services = dict(stored_l7_services)
    current = AnyCaseEntries(stored) if ignores_case else stored
    before = violations(current, l7_services.values())
    l7_names = {WILDCARD, *l7_services.values()}
    for change in changes:
        if isinstance(current, AnyCaseEntries) and isinstance(change, c.SetConfigEntry | c.DeleteConfigEntry):
            entries.pop(current.stored_key((change.kind, change.name)), None)
        _apply(change, entries, l7_services)
    after = AnyCaseEntries(entries) if ignores_case else entries
    new = violations(after, l7_services.values()) - before
    for change in filter(_has_l7_rules, changes):
        if change.name not in l7_names and not (
            declared_protocol(after, change.name) or _splits_http(after, change.name)
        ):
            new.add(_not_http_reason(change.name, "tcp"))
    return new


def _apply(change: Any, entries: dict[tuple[str, str], Any], l7_services: dict[str, str]) -> None:
    """Apply a change to ``entries`` and to ``l7_services``, which maps the IDs of L7 intentions to their services."""
    match change:
        case c.SetConfigEntry(kind=kind, name=name) if kind == INTENTIONS:
            for id in [id for id, service in l7_services.items() if service == name]:
                del l7_services[id]
            if _has_l7_rules(change):
                l7_services[f"entry {name}"] = name
        case c.SetConfigEntry(kind=kind, name=name, entry=entry):
            entries[kind, name] = entry
        case c.DeleteConfigEntry(kind=kind, name=name):
            entries.pop((kind, name), None)
        case c.UpsertIntention(intention=row) if needs_http(row):
            l7_services[row.id] = _destination(row)
        case c.UpsertIntention(intention=row):
            l7_services.pop(row.id, None)
        case c.DeleteIntention(id=id):
            l7_services.pop(id, None)


def violations(entries: Entries, l7_services: Iterable[str]) -> set[str]:
    """Return an error message for each violation. ``l7_services``: the services that have L7 intentions. Pure."""
    messages = set()
    for kind, name in entries:
        reason = KINDS[kind].needs_http if kind in KINDS else ""
        if kind == SERVICE_DEFAULTS and rate_limits(entries[kind, name]):
            reason = "RateLimits apply only to HTTP requests"
        if kind == REQUEST_TESTS.name and not any(map(entries[kind, name].get, ("Faults", "Mirrors"))):
            continue  # Connections apply to any protocol
        if not reason or (ROUTER, name) in entries:  # with a router, the state machine rejects it
            continue
        if (protocols := _listener_protocols(entries, name)) is not None:
            if protocols == {"tcp"}:
                text = f"{name!r} has only 'tcp' listeners, and {reason}"
                messages.add(f"{kind} {name!r}: {text}: set Protocol http on a listener first")
            continue
        if kind != REQUEST_TESTS.name and _has_http_port(entries, name):
            continue
        if (protocol := declared_protocol(entries, name) or "tcp") not in HTTP_PROTOCOLS:
            if kind == SPLITTER and _splits_http(entries, name):
                continue
            messages.add(
                f"{kind} {name!r}: the protocol of {name!r} is {protocol!r}, and {reason}: "
                "set Protocol to http, http2 or grpc in its service-defaults first"
            )
    for (kind, name), entry in entries.items():
        if kind == REQUEST_TESTS.name:
            messages |= _request_test_violations(entries, name, entry)
        messages.update(f"{kind} {name!r}: {EXT_AUTHZ} {text}" for text in _authz_violations(entries, kind, name))
    for name in l7_services:
        protocol = declared_protocol(entries, name)
        if name != WILDCARD and protocol and protocol not in HTTP_PROTOCOLS and not _has_http_port(entries, name):
            messages.add(_not_http_reason(name, protocol))
    return messages


def _splits_http(entries: Entries, name: str) -> bool:
    """Whether a name has an HTTP protocol through its splitter's targets."""
    try:
        plan = compile_plan(name, lambda *key: entries.get(key), "", at_gateway=True, budget=Budget(SPLITS_MAX))
    except BadEntry, OverBudget:
        return False
    return plan.protocol in HTTP_PROTOCOLS


def _has_http_port(entries: Entries, name: str) -> bool:
    return any(protocol in HTTP_PROTOCOLS for _, protocol in port_protocols(entries.get((SERVICE_DEFAULTS, name))))


def _authz_violations(entries: Entries, kind: str, name: str) -> Iterator[str]:
    """Yield why an entry's external authorization cannot be enforced."""
    entry = entries[kind, name]
    servers = declared_authz(kind, name, entry)
    if not servers:
        return
    if kind == PROXY_DEFAULTS:
        if declared_protocol(entries, WILDCARD) not in HTTP_PROTOCOLS:
            yield "authorizes only HTTP requests: set Config.protocol to http, http2 or grpc"
    elif _listener_protocols(entries, name) is not None:
        yield "applies only to sidecars: at a gateway, use ForwardAuth in the http-route"
    elif entry.get("Destination"):
        yield "applies only to sidecars, which an external service does not have"
    elif any(item.service == name for item in servers):
        yield "cannot ask the service that it protects: name another Service, or use a URI"
    elif declared_protocol(entries, name) not in HTTP_PROTOCOLS and not _has_http_port(entries, name):
        yield "authorizes only HTTP requests: set Protocol to http, http2 or grpc"


def _request_test_violations(entries: Entries, name: str, entry: Mapping[str, Any]) -> set[str]:
    """Return why a ``request-tests`` entry cannot be applied."""
    kind = REQUEST_TESTS.name
    mirror_targets = list(REQUEST_TESTS.references(entry))
    if name in mirror_targets:
        return {f"{kind} {name!r}: Mirrors: {name!r} cannot mirror requests to itself; specify another service"}
    is_gateway = _listener_protocols(entries, name) is not None
    if entry.get("Connections") and (is_gateway or _is_external(entries, name)):
        return {f"{kind} {name!r}: Connections apply only to services with a sidecar: use Faults instead"}
    parts = (*(entry.get("Faults") or ()), *(entry.get("Mirrors") or ()))
    if is_gateway and any(part.get("Callers") for part in parts):
        return {f"{kind} {name!r}: Callers: the clients of a gateway are not services: use Match instead"}
    mirrored = () if is_gateway else (name,)  # a gateway has its listeners' protocols
    return {
        f"{kind} {name!r}: Mirrors need HTTP services, and {item!r} is not one: "
        "set Protocol to http, http2 or grpc in its service-defaults first"
        for item in ((*mirrored, *mirror_targets) if mirror_targets else ())
        if declared_protocol(entries, item) not in HTTP_PROTOCOLS
    }


def _is_external(entries: Entries, name: str) -> bool:
    gateways = (entry for (kind, _), entry in entries.items() if kind == "terminating-gateway")
    is_linked = any(service.get("Name") == name for entry in gateways for service in entry.get("Services") or ())
    return is_linked or bool(entries.get((SERVICE_DEFAULTS, name), {}).get("Destination"))


def _not_http_reason(service: str, protocol: str) -> str:
    return (
        f"service {service!r} has protocol {protocol!r}, which is incompatible with L7 intentions permissions "
        "and JWT: use an Action, or set Protocol to http, http2 or grpc in its service-defaults first"
    )


def can_violate(change: Any) -> bool:
    """Whether a command can cause a violation."""
    if isinstance(change, c.UpsertIntention):
        return needs_http(change.intention)
    if isinstance(change, c.SetConfigEntry):
        if change.kind in KINDS and KINDS[change.kind].needs_http:
            return True
        return change.kind in (SERVICE_DEFAULTS, PROXY_DEFAULTS, *GATEWAYS) or _has_l7_rules(change)
    return isinstance(change, c.DeleteConfigEntry) and change.kind in (SERVICE_DEFAULTS, PROXY_DEFAULTS)


def _has_l7_rules(change: Any) -> bool:
    """Whether a command writes a ``service-intentions`` entry with permissions or a JWT requirement."""
    if not isinstance(change, c.SetConfigEntry) or change.kind != INTENTIONS:
        return False
    sources = change.entry.get("Sources") or ()
    return bool(change.entry.get("JWT")) or any(source.get("Permissions") for source in sources)


def _listener_protocols(entries: Entries, name: str) -> set[str] | None:
    """Return the protocols of a gateway's listeners; None if the service is not a gateway."""
    for kind, default in GATEWAYS.items():
        if (entry := entries.get((kind, name))) is not None:
            return {(_field(item, "protocol") or default).lower() for item in _field(entry, "listeners") or ()}
    return None


def _field(entry: Any, name: str) -> Any:
    """Return a field, matching its name case-insensitively."""
    fields = entry if isinstance(entry, Mapping) else {}
    return next((value for key, value in fields.items() if key.lower() == name), "")


def _destination(row: Intention) -> str:
    return row.destination_service or row.destination_name


async def _resolved(ctx: Context, change: Any) -> Any:
    """Return a command in which an L7 intention to an instance's ID names that instance's service."""
    if not isinstance(change, c.UpsertIntention) or not change.resolve:
        return change
    row = change.intention
    if row.destination_service or not needs_http(row):
        return change
    resolution = (await ctx.unfiltered.query("intentions.resolve", {"reference": row.destination_name})).value
    return replace(change, intention=replace(row, destination_service=resolution.get("Service", "")))
