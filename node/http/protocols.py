"""What only a service that speaks HTTP may have: splits, and intentions that judge requests.

Consul refuses both for the protocol ``tcp``. A sidecar would wait for a request from a caller that waits for the
service to begin. One thing is more lenient than in Consul: where no protocol is declared, the permissions of an
intention make the calls HTTP, so ``lictor intentions create -verb`` needs no configuration entry. Entries of the kind
``service-intentions`` are judged as in Consul, whose users write the service's defaults first.

Judged where writes arrive, so that what was stored before stays in force, and can be changed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from node.http.context import Context
from node.http.errors import BadRequest
from raftstate.chain import INTENTIONS, KINDS
from raftstate.chain.kinds.api_gateway import API_GATEWAY
from raftstate.chain.kinds.ingress_gateway import INGRESS_GATEWAY
from raftstate.chain.kinds.request_tests import REQUEST_TESTS
from raftstate.chain.rate_limits import rate_limits
from raftstate.model.intention import WILDCARD, Intention
from raftstate.model.plan import HTTP_PROTOCOLS
from raftstate.state import commands as c

DEFAULTS, GLOBAL, ROUTER = "service-defaults", "proxy-defaults", "service-router"
GATEWAYS = {API_GATEWAY.name: "http", INGRESS_GATEWAY.name: "tcp"}
"""Gateways for clients outside, with the protocol of a listener that names none."""
Entries = Mapping[tuple[str, str], Mapping[str, Any]]


async def require_http(ctx: Context, *changes: Any) -> None:
    """Refuse commands after which a service that does not speak HTTP would have what only HTTP can have.

    Raises BadRequest.
    """
    if not any(map(_bears, changes)):
        return
    stored = (await ctx.whole.query("config.list", {})).value
    entries = {(entry["Kind"], entry["Name"]): entry for entry in stored}
    rows = (await ctx.whole.query("intentions.list", {})).decode(list[Intention])
    judged = {row.id: row.destination_service or row.destination_name for row in rows if _is_l7(row)}
    before, held = faults(entries, judged.values()), {WILDCARD, *judged.values()}
    for change in changes:
        await _apply(ctx, change, entries, judged)
    new = faults(entries, judged.values()) - before
    for change in filter(_judges_requests, changes):
        if change.name not in held and not _protocol(entries, change.name):
            new.add(_no_requests(change.name, "tcp"))
    if new:
        raise BadRequest(min(new))


async def _apply(ctx: Context, change: Any, entries: dict[tuple[str, str], Any], judged: dict[str, str]) -> None:
    """Make a change in the entries, and in the services whose intentions judge requests, by the intention's id."""
    match change:
        case c.SetConfigEntry(kind=kind, name=name) if kind == INTENTIONS:
            for id in [id for id, service in judged.items() if service == name]:
                del judged[id]
            if _judges_requests(change):
                judged[f"entry {name}"] = name
        case c.SetConfigEntry(kind=kind, name=name, entry=entry):
            entries[kind, name] = entry
        case c.DeleteConfigEntry(kind=kind, name=name):
            entries.pop((kind, name), None)
        case c.UpsertIntention(intention=row) if _is_l7(row):
            judged[row.id] = await _destination(ctx, change)
        case c.UpsertIntention(intention=row):
            judged.pop(row.id, None)
        case c.DeleteIntention(id=id):
            judged.pop(id, None)


def faults(entries: Entries, judged: Iterable[str]) -> set[str]:
    """Return what is wrong, each with what to do. ``judged``: services with intentions that judge requests. Pure."""
    found = set()
    for kind, name in entries:
        reason = KINDS[kind].needs_http if kind in KINDS else ""
        if kind == DEFAULTS and rate_limits(entries[kind, name]):
            reason = "only requests are limited by RateLimits"
        if not reason or (ROUTER, name) in entries:  # with a router the state itself refuses it
            continue
        if (listens := _listens(entries, name)) is not None:
            if listens == {"tcp"}:
                text = f"{name!r} has listeners of the protocol 'tcp' alone, and {reason}"
                found.add(f"{kind} {name!r}: {text}: give one the Protocol http first")
            continue
        if (protocol := _protocol(entries, name) or "tcp") not in HTTP_PROTOCOLS:
            found.add(
                f"{kind} {name!r}: the protocol of {name!r} is {protocol!r}, and {reason}: "
                "write its service-defaults with Protocol http, http2 or grpc first"
            )
    for (kind, name), entry in entries.items():
        if kind == REQUEST_TESTS.name:
            found |= _untestable(entries, name, entry)
    for name in judged:
        protocol = _protocol(entries, name)
        if name != WILDCARD and protocol and protocol not in HTTP_PROTOCOLS:
            found.add(_no_requests(name, protocol))
    return found


def _untestable(entries: Entries, name: str, entry: Mapping[str, Any]) -> set[str]:
    """Return why a ``request-tests`` entry cannot be applied."""
    kind, copied_to = REQUEST_TESTS.name, list(REQUEST_TESTS.references(entry))
    if name in copied_to:
        return {f"{kind} {name!r}: Mirrors: {name!r} gets these requests already: name another service"}
    is_gateway = _listens(entries, name) is not None
    parts = (*(entry.get("Faults") or ()), *(entry.get("Mirrors") or ()))
    if is_gateway and any(part.get("Callers") for part in parts):
        return {f"{kind} {name!r}: Callers: the clients of a gateway are not services: use Match instead"}
    mirrored = () if is_gateway else (name,)  # a gateway has its listeners' protocols
    return {
        f"{kind} {name!r}: Mirrors need HTTP services, and {one!r} is not one: "
        "write its service-defaults with Protocol http, http2 or grpc first"
        for one in ((*mirrored, *copied_to) if copied_to else ())
        if _protocol(entries, one) not in HTTP_PROTOCOLS
    }


def _no_requests(service: str, protocol: str) -> str:
    return (
        f"service {service!r} has protocol {protocol!r}, which is incompatible with L7 intentions permissions "
        "and JWT: use an Action, or write its service-defaults with Protocol http, http2 or grpc first"
    )


def _bears(change: Any) -> bool:
    """Whether a command can make one of the faults."""
    if isinstance(change, c.UpsertIntention):
        return _is_l7(change.intention)
    if isinstance(change, c.SetConfigEntry):
        if change.kind in KINDS and KINDS[change.kind].needs_http:
            return True
        return change.kind in (DEFAULTS, GLOBAL, *GATEWAYS) or _judges_requests(change)
    return isinstance(change, c.DeleteConfigEntry) and change.kind in (DEFAULTS, GLOBAL)


def _is_l7(row: Intention) -> bool:
    """Whether an intention needs HTTP. A JWT requirement without providers only removes a stored requirement."""
    return bool(row.permissions or (row.jwt is not None and row.jwt.providers))


def _judges_requests(change: Any) -> bool:
    """Whether a command writes a ``service-intentions`` entry with permissions, or one that asks for tokens."""
    if not isinstance(change, c.SetConfigEntry) or change.kind != INTENTIONS:
        return False
    sources = change.entry.get("Sources") or ()
    return bool(change.entry.get("JWT")) or any(source.get("Permissions") for source in sources)


def _protocol(entries: Entries, service: str) -> str:
    """Return the protocol that a service's defaults declare, else that of all services; empty: none is declared."""
    own = _spelt(entries.get((DEFAULTS, service)), "protocol")
    said = own or _spelt(_spelt(entries.get((GLOBAL, "global")), "config"), "protocol")
    return said.lower() if isinstance(said, str) else ""


def _listens(entries: Entries, name: str) -> set[str] | None:
    """Return the protocols of a gateway's listeners; None for a service that is no gateway."""
    for kind, usual in GATEWAYS.items():
        if (entry := entries.get((kind, name))) is not None:
            return {(_spelt(one, "protocol") or usual).lower() for one in _spelt(entry, "listeners") or ()}
    return None


def _spelt(entry: Any, name: str) -> Any:
    """Return a field in any spelling of its letters' case."""
    fields = entry if isinstance(entry, Mapping) else {}
    return next((value for key, value in fields.items() if key.lower() == name), "")


async def _destination(ctx: Context, change: c.UpsertIntention) -> str:
    """Return the service that an intention is for."""
    row = change.intention
    if row.destination_service or not change.resolve:
        return row.destination_service or row.destination_name
    found = (await ctx.whole.query("intentions.resolve", {"reference": row.destination_name})).value
    return str(found.get("Service", row.destination_name))
