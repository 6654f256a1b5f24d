"""Compares the connections that leave the mesh with the entries that could route them through a gateway. Pure.

A *row* is an item of ``Egress`` in ``/v1/mesh/traffic`` or ``/v1/mesh/seen``.

Learning skips blocked connections, hosts that a ``Destination`` already covers, and ``.consul`` names other than a
service's plain name. It also skips a service that has a resolver, router or splitter, or is called at a port that not
all its instances registered.
"""

import re
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence, Set
from ipaddress import ip_address
from typing import Any

import msgspec

from node.observability.traffic.simulate import ALLOWED, BLOCKED, DEPENDS, Effect
from proxy.authz import Policy
from proxy.config.destinations import Destinations
from raftstate.entries.affected import Entries
from raftstate.entries.destination import stored_destination
from raftstate.entries.kinds.mesh import MESH, is_mesh_only
from raftstate.entries.kinds.service_defaults import SERVICE_DEFAULTS
from raftstate.entries.kinds.terminating_gateway import ALL, TERMINATING_GATEWAY
from raftstate.model.proxy.plan import HTTP_PROTOCOLS
from raftstate.model.proxy.protocol import declared_protocol
from raftstate.model.proxy.transparent import (
    BLOCK_REASONS,
    MESH_ONLY,
    VIRTUAL_V4,
    MeshService,
    TransparentConfig,
    parse_upstream_name,
)
from raftstate.model.rows.dns_name import BUILTIN_DOMAINS, SERVICE, parse_name, split_domain
from raftstate.model.values.address import host_port, is_ip
from raftstate.model.values.clusters import peer_of
from raftstate.model.values.identity import Identity

Row = Mapping[str, Any]
EGRESS_KINDS = (MESH.name, SERVICE_DEFAULTS.name, TERMINATING_GATEWAY.name)
"""The kinds of entries that decide about such connections."""
CHAIN_KINDS = ("service-resolver", "service-router", "service-splitter")
"""The kinds of entries that can send a call to another service once it passes through the mesh."""
OTHER_DESTINATIONS = "(other destinations)"
NAME_CHARS_MAX = 50
"""The length at which the host is cut in a generated service name, which must be one DNS label."""


def destination_of(row: Row) -> str:
    """Return a row's destination as ``HOST:PORT``."""
    return (host_port(row["Host"], row["Port"]) if row["Port"] else row["Host"]) or OTHER_DESTINATIONS


class ExternalServices:
    """The external services that a set of entries defines."""

    def __init__(self, entries: Entries) -> None:
        self.mesh_only = is_mesh_only(entries.get((MESH.name, MESH.name)))
        self._gateways: dict[str, list[str]] = {}
        services = []
        for (kind, name), entry in sorted(entries.items()):
            if kind == TERMINATING_GATEWAY.name:
                for item in entry.get("Services") or ():
                    self._gateways.setdefault(str(item.get("Name", "")).lower(), []).append(name)
            elif kind == SERVICE_DEFAULTS.name and (destination := stored_destination(entry)) is not None:
                hosts = tuple(host.lower().rstrip(".") for host in destination.addresses)
                services.append(MeshService(name, str(VIRTUAL_V4[1]), hosts=hosts, port=destination.port))
        self._destinations = Destinations(TransparentConfig(services=tuple(services)))
        self.services = services
        self.ports = sorted({service.port for service in services})

    def service_of(self, row: Row) -> str:
        """Return the service that stands for a row's destination, linked to a gateway or not; empty if none does."""
        host = row["Host"]
        port = row["Port"]
        if catalog_name := _catalog_name(host):
            return catalog_name
        if is_ip(host):
            return parse_upstream_name(self._destinations.by_endpoint.get((ip_address(host).packed, port), ""))[0]
        return parse_upstream_name(self._destinations.for_host(host, port))[0]

    def gateways_of(self, service: str) -> list[str]:
        """Return the terminating gateways that link a service."""
        return [*self._gateways.get(service.lower(), ()), *self._gateways.get(ALL, ())] if service else []


class LearnedEgress(msgspec.Struct):
    """What is needed to keep the observed connections working through a terminating gateway."""

    entries: dict[tuple[str, str], dict[str, Any]] = msgspec.field(default_factory=dict)
    """The entries to create or replace."""
    pairs: list[dict[str, Any]] = msgspec.field(default_factory=list)
    """The connections as items of ``Pairs`` in ``/v1/mesh/seen``, from which their intentions are learned."""
    skipped: list[str] = msgspec.field(default_factory=list)
    """The destinations that no entry can describe."""
    diverted: dict[str, str] = msgspec.field(default_factory=dict)
    """The services that were not linked because calls would then arrive elsewhere, each with the reason."""
    unreadable: list[str] = msgspec.field(default_factory=list)
    """The destinations that were left out, because a caller's ACL token could not read their new services."""


def narrow_callers(sidecars: Iterable[Row]) -> set[str]:
    """Return the services whose transparent proxies' tokens may read only the services that their rules name."""
    return {row["Service"] for row in sidecars if (row.get("Dependencies") or {}).get("NarrowToken")}


def catalog_services(rows: Iterable[Row]) -> set[str]:
    """Return the services that are called by their names in the catalog."""
    return {name for row in rows if (name := _catalog_name(row["Host"]))}


def _catalog_name(host: str) -> str:
    """Return the service that a host names as a whole, in any datacenter; empty if there is none."""
    labels, domain = split_domain(host, BUILTIN_DOMAINS)
    name = parse_name(labels, "") if domain else None
    return name.name if name and name.lookup == SERVICE and not name.tag and not peer_of(name.cluster) else ""


def _diversion(service: str, rows: Iterable[Row], entries: Entries, registered: Set[int]) -> str:
    """Return why observed calls would arrive at another host or port if a service were linked; empty if none would.

    A call by a catalog name goes to a virtual address then, and on to the registered port of any instance.
    """
    if kind := next((kind for kind in CHAIN_KINDS if (kind, service) in entries), ""):
        return f"its {kind} would apply to its calls"
    called = {row["Port"] for row in rows if f".{service.lower()}.service." in f".{row['Host']}"}
    if called and stored_destination(entries.get((SERVICE_DEFAULTS.name, service))) is not None:
        return "calls to its instances would also go to its Destination"
    if called and (len(called) > 1 or called != registered):
        ports = [", ".join(map(str, sorted(items))) or "none" for items in (called, registered)]
        return f"it is called at port {ports[0]}, but a gateway would use the registered port ({ports[1]})"
    return ""


def learned_egress(
    rows: Sequence[Row],
    entries: Entries,
    taken: Container[str],
    gateway: str,
    narrow: Container[str] = (),
    ports: Mapping[str, Set[int]] = {},
    earlier: Sequence[Row] = (),
) -> LearnedEgress:
    """Return the entries for these rows. ``taken`` has the names in the catalog; ``gateway`` gets the new links.

    ``narrow``: the callers whose tokens cannot read a new service, which would block their calls. ``ports``: the
    registered ports of the `catalog_services`. ``earlier``: older rows, which are not learned but never diverted.
    """
    at_risk = {destination_of(row) for row in rows if row["Source"] in narrow}
    external = ExternalServices(entries)
    learned = LearnedEgress()
    created: dict[str, str] = {}
    links: dict[str, None] = {}
    for row in rows:
        service = external.service_of(row) or created.get(destination_of(row))
        if not service and (not row["Host"] or row["Host"].endswith((".consul", ".lictor"))):
            learned.skipped.append(destination_of(row))
            continue
        if not service and destination_of(row) in at_risk:
            learned.unreadable.append(destination_of(row))
            continue
        if not service:
            names = _service_names(row)
            service = next(
                name
                for name in names
                if name not in taken and all(name != other for _, other in (*entries, *learned.entries))
            )
            created[destination_of(row)] = service
            # TCP whatever proxy-defaults specifies, so that the app's own TLS passes through the gateway.
            destination = {"Addresses": [row["Host"]], "Port": row["Port"]}
            learned.entries[SERVICE_DEFAULTS.name, service] = {"Protocol": "tcp", "Destination": destination}
        if not external.gateways_of(service) and service not in links:
            if reason := _diversion(service, (*rows, *earlier), entries, ports.get(service, frozenset())):
                learned.diverted[service] = reason
                continue
            links[service] = None
        counts = {"Calls": row["Connections"], "Active": row["Active"], "LastCall": row["LastConnection"]}
        learned.pairs.append(
            {"Source": row["Source"], "Destination": service, "LastAudited": "", "Requests": [], **counts}
        )
    if links:
        entry = entries.get((TERMINATING_GATEWAY.name, gateway), {})
        services = [*(entry.get("Services") or ()), *({"Name": name} for name in links)]
        learned.entries[TERMINATING_GATEWAY.name, gateway] = {**entry, "Services": services}
    return learned


def _service_names(row: Row) -> Iterator[str]:
    stem = f"{re.sub('[^a-z0-9]+', '-', row['Host'])[-NAME_CHARS_MAX:].strip('-')}-{row['Port']}"
    yield stem
    yield from (f"{stem}-{number}" for number in range(2, 1 << 16))


def _originates_tls(entries: Entries, gateways: Iterable[str], service: str) -> bool:
    links = (item for name in gateways for item in entries[TERMINATING_GATEWAY.name, name]["Services"])
    return any(
        item.get("SNI") or item.get("CAFile") for item in links if item["Name"].lower() in (service.lower(), ALL)
    )


def egress_effects(
    rows: Iterable[Row],
    before: Entries,
    after: Entries,
    policy: Policy,
    running: Container[str],
    narrow: Container[str] = (),
) -> Iterator[Effect]:
    """Yield the effects of a change of entries. ``policy`` has the intentions after the change.

    ``running``: the terminating gateways that have a ready instance. ``narrow``: from `narrow_callers`.
    """
    old = ExternalServices(before)
    new = ExternalServices(after)
    for row in rows:
        was_blocked = bool(row["Blocked"]) and row["BlockedBy"] == MESH_ONLY
        service = new.service_of(row)
        gateways = new.gateways_of(service)
        was_routed = bool(old.gateways_of(old.service_of(row)))
        if not (row["Connections"] or was_blocked) or (was_routed and gateways):
            continue  # calls through a gateway are counted as calls to its service
        if not gateways:
            effect, reason = (BLOCKED, BLOCK_REASONS[MESH_ONLY]) if new.mesh_only else (ALLOWED, "it passes through")
        elif not (decision := policy.decide(Identity(service=row["Source"]), service, "")).allowed and not (
            decision.permissions
        ):
            effect = BLOCKED
            reason = f"it becomes a call to {service}, which the intentions deny"
        elif not any(gateway in running for gateway in gateways):
            effect = BLOCKED
            reason = f"it is routed through the gateway {gateways[0]}, which is not running"
        elif row["Source"] in narrow:
            effect = DEPENDS
            reason = f"it is blocked unless the sidecar's ACL token has service:read on {service}"
        elif declared_protocol(after, service) in HTTP_PROTOCOLS or _originates_tls(after, gateways, service):
            effect = DEPENDS
            reason = f"it becomes a call to {service}, which fails if the caller uses TLS itself, or no HTTP"
        elif decision.permissions:
            effect = DEPENDS
            reason = f"it becomes a call to {service}, whose permissions apply to each request"
        else:
            effect = ALLOWED
            reason = f"it becomes a call to {service}, through the gateway {gateways[0]}"
        worked = was_routed or not old.mesh_only
        if effect == DEPENDS and not worked:  # it can only gain access
            effect = ALLOWED
        if effect == DEPENDS or (effect == BLOCKED) == worked:
            calls = row["Connections"]
            last = row["LastConnection"]
            yield Effect(row["Source"], destination_of(row), effect, "", "", calls, last, reason)
