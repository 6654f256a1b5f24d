"""What the configuration entries and upstreams declare: services, gateways, listeners, routes and certificates.

Entries are stored as JSON. Only this module and `node.observability.diagnosis.routing` read their fields.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Any

import msgspec
lazy from cryptography import x509

from node.observability.traffic.snapshot import ProxyState, Traffic
from raftstate.entries.affected import Entries
from raftstate.entries.certificate_status import CertificateStatus
from raftstate.entries.gateway_routes import ROUTE_KINDS, ROUTES, AttachedRoutes, common_hosts, listing_of
from raftstate.entries.gateway_status import KINDS_WITH_STATUS, status
from raftstate.entries.ingress import INGRESS, translate_ingress
from raftstate.entries.kinds import KINDS
from raftstate.entries.kinds.acme_certificate import ACME_CERTIFICATE
from raftstate.entries.kinds.api_gateway import API_GATEWAY, CERTIFICATE_KINDS, GatewayEntry, Listener
from raftstate.entries.kinds.certificates import FILE_SYSTEM_CERTIFICATE, INLINE_CERTIFICATE
from raftstate.entries.kinds.exported_services import EXPORTED_SERVICES
from raftstate.entries.kinds.service_resolver import SERVICE_RESOLVER, remote_references
from raftstate.entries.kinds.terminating_gateway import TERMINATING_GATEWAY
from raftstate.entries.references import providers_of, references_of_entry
from raftstate.model.proxy.observations import CertificateFile, UpstreamState
from raftstate.model.rows.catalog import ALL_GATEWAYS, GATEWAYS, KIND_MESH_GATEWAY, SIDECAR_SUFFIX
from raftstate.model.values import pem
from raftstate.model.values.clusters import split_qualified_name
from raftstate.model.values.listener_name import is_listener
lazy from proxy.identity.ingress_tls import names_of

# The kinds of objects that are not configuration entries.
SERVICE = "service"
LISTENER = "listener"
UPSTREAM = "upstream"

Key = tuple[str, str]
"""The kind and name of an entry."""
Entry = Mapping[str, Any]


def object_id(kind: str, *names: str) -> str:
    """Return an object's ID, such as ``http-route/shop`` or ``listener/edge/web``."""
    return "/".join((kind, *names))


def listener_label(listener: Listener) -> str:
    """Return the name by which a gateway's process knows a listener."""
    return listener.name or f"port {listener.port}"


def services_of(kind: str, entry: Entry) -> list[str]:
    """Return the services that an entry sends calls to. A service may be exported just for discovery."""
    if kind not in KINDS or kind == EXPORTED_SERVICES.name or not KINDS[kind].may_refer(entry):
        return []
    local = (name for _, name in KINDS[kind].located_references(_drop_zero_weights(entry)))
    return list(dict.fromkeys((*local, *remote_references(entry))))


def _drop_zero_weights(value: Any) -> Any:
    """Return a part of an entry without the destinations that get no traffic in a weighted split."""
    if isinstance(value, Mapping):
        return {key: _drop_zero_weights(item) for key, item in value.items()}
    if not isinstance(value, list | tuple):
        return value
    weighted = [item for item in value if isinstance(item, Mapping) and item.get("Weight")]
    return [_drop_zero_weights(item) for item in weighted or value]


def needs_of(kind: str, entry: Entry) -> tuple[str, ...]:
    """Return the IDs of the services and entries that an entry needs."""
    services = (object_id(SERVICE, name) for name in services_of(kind, entry))
    return (*services, *dict.fromkeys(object_id(*key) for key in references_of_entry(kind, entry)))


def parents_of(entry: Entry) -> list[str]:
    """Return the gateways that a route names."""
    return list(dict.fromkeys(parent.get("Name", "") for parent in entry.get("Parents") or ()))


@dataclass(frozen=True)
class DeclaredListener:
    """A listener of an API gateway or an ingress gateway."""

    gateway: Key
    spec: Listener
    hosts: Mapping[Key, Sequence[str]]
    """By attached route: the hosts that it serves here."""
    backends: Sequence[str]
    """For an ingress gateway, whose routes are not entries: the services."""
    serves_challenges: bool

    @property
    def name(self) -> str:
        """Its name within the gateway."""
        return listener_label(self.spec)

    @property
    def id(self) -> str:
        """Its object ID."""
        return object_id(LISTENER, self.gateway[1], self.name)

    @property
    def certificates(self) -> list[str]:
        """The IDs of its certificate entries."""
        refs = self.spec.tls.certificates if self.spec.tls is not None else ()
        return [object_id(ref.kind, ref.name) for ref in refs if ref.kind != INGRESS]

    @property
    def has_tls(self) -> bool:
        """Whether it terminates TLS."""
        return self.spec.tls is not None and bool(self.spec.tls.certificates)

    @property
    def needs(self) -> tuple[str, ...]:
        """The IDs of its certificates and JWT providers, or of its services."""
        if self.gateway[0] == INGRESS:
            return tuple(object_id(SERVICE, name) for name in self.backends)
        policies = (item.jwt for item in (self.spec.default, self.spec.override) if item is not None)
        return (*self.certificates, *(object_id(*key) for key in providers_of(*policies)))


@dataclass(frozen=True)
class Route:
    """A route entry."""

    listeners: Sequence[DeclaredListener]
    hostnames: Sequence[str]
    unbound: Sequence[tuple[str, str, str]]
    """The name, reason code and message of each parent that it is not attached to."""


@dataclass(frozen=True)
class Certificate:
    """A certificate entry."""

    kind: str
    name: str
    is_used: bool
    file: CertificateFile | None = None
    """Its content, if it is inline or a gateway has loaded it."""
    node: str = ""
    """Where the file that expires first is."""
    order: CertificateStatus | None = None

    @property
    def is_loaded(self) -> bool:
        """Whether its hosts and its expiry are known."""
        return self.file is not None and not self.file.error

    @property
    def hosts(self) -> list[str] | None:
        """The names that it is valid for; None if they are not known."""
        return [name.lower() for name in self.file.names] if self.file and self.is_loaded else None


@dataclass(frozen=True)
class Declared:
    """The declared objects. ``services``: the names in the catalog. ``orders``: the ACME orders."""

    entries: Entries
    traffic: Traffic
    services: Set[str] = frozenset()
    orders: Sequence[CertificateStatus] = ()

    def lookup(self, kind: str, name: str) -> Entry | None:
        """Return an entry, or None."""
        return self.entries.get((kind, name))

    def names_of(self, *kinds: str) -> list[str]:
        """Return the names of the entries of these kinds."""
        return sorted({name for kind, name in self.entries if kind in kinds})

    def has_setting(self, kind: str, name: str, setting: str) -> bool:
        """Whether an entry exists and has a value for a top-level field."""
        return bool(self.entries.get((kind, name), {}).get(setting))

    @cached_property
    def mesh_services(self) -> frozenset[str]:
        """The services that have a sidecar. Only they match the wildcard of an ingress listener."""
        return frozenset(
            name for name in self.services if name + SIDECAR_SUFFIX in self.services or self.traffic.proxies_of(name)
        )

    @cached_property
    def users(self) -> Mapping[str, Sequence[str]]:
        """For each service, descriptions of the entries and upstreams that send calls to it."""
        users: dict[str, dict[str, None]] = {}
        for (kind, name), entry in sorted(self.entries.items()):
            for service in services_of(kind, entry):
                if service != name or "Parents" in entry:  # a service's own entries do not count as using it
                    users.setdefault(service, {})[f"{kind} {name}"] = None
        for proxy, upstream in self._upstreams():
            if upstream.service and not upstream.on_demand:  # a past call is no reason for a service to exist
                users.setdefault(upstream.service, {})[f"an upstream of {proxy.service}"] = None
        return {service: list(names) for service, names in users.items()}

    def _upstreams(self) -> Iterator[tuple[ProxyState, UpstreamState]]:
        for proxy in self.traffic.proxies:
            yield from ((proxy, item) for item in proxy.needs.upstreams if not is_listener(item.service))

    @cached_property
    def upstreams(self) -> Mapping[str, Sequence[tuple[ProxyState, UpstreamState]]]:
        """The instances of each upstream, by its object ID. One that was made on demand may outlive its service."""
        upstreams: dict[str, list[tuple[ProxyState, UpstreamState]]] = {}
        for proxy, upstream in self._upstreams():
            is_needed = upstream.service in self.users or self.traffic.proxies_of(upstream.service)
            has_error = any(error.upstream == upstream.name for error in proxy.needs.config_errors)
            if not upstream.on_demand or is_needed or has_error:
                upstreams.setdefault(object_id(UPSTREAM, proxy.service, upstream.name), []).append((proxy, upstream))
        return upstreams

    @cached_property
    def terminating_gateways(self) -> Mapping[str, str]:
        """By external service: the gateway whose entry lists it."""
        kind = TERMINATING_GATEWAY.name
        return {item: name for name in self.names_of(kind) for item in services_of(kind, self.entries[kind, name])}

    @cached_property
    def gateways(self) -> Sequence[Key]:
        """The gateways that have an entry or are registered."""
        with_entry = {key for key in self.entries if key[0] in ALL_GATEWAYS}
        names = {name for _, name in with_entry}
        running = {(proxy.kind, proxy.service) for proxy in self.traffic.proxies if proxy.kind}
        return sorted(with_entry | {key for key in running if key[1] not in names or key[0] == KIND_MESH_GATEWAY})

    @cached_property
    def listeners(self) -> Mapping[str, DeclaredListener]:
        """By object ID."""
        keys = (key for key in self.gateways if key[0] in GATEWAYS and key in self.entries)
        return {listener.id: listener for key in keys for listener in self._listeners(*key)}

    def _listeners(self, kind: str, gateway: str) -> Iterator[DeclaredListener]:
        entries = dict(self.entries)
        if kind == INGRESS:
            entries = translate_ingress(gateway, entries[kind, gateway], self.lookup, lambda: self.mesh_services)
        routes = AttachedRoutes(gateway, listing_of(entries))
        specs = msgspec.convert(entries[API_GATEWAY.name, gateway], GatewayEntry).served_listeners
        uses_acme = any(
            ref.kind == ACME_CERTIFICATE.name for item in specs if item.tls for ref in item.tls.certificates
        )
        for spec in specs:
            hosts = {
                (ROUTES[spec.protocol].name, name): common
                for name, route in routes.for_listener(spec)
                if (common := common_hosts(spec.hostname, getattr(route, "hostnames", ())))
            }
            if kind == INGRESS:
                backends = dict.fromkeys(name for key in hosts for name in services_of(key[0], entries[key]))
                yield DeclaredListener((kind, gateway), spec, {}, list(backends), serves_challenges=False)
            else:
                yield DeclaredListener((kind, gateway), spec, hosts, (), uses_acme and spec.tls is None)

    @cached_property
    def routes(self) -> Mapping[Key, Route]:
        """The route entries. Any entry with ``Parents`` is one."""
        routes = {}
        for key, entry in self.entries.items():
            if key[0] in ROUTE_KINDS or "Parents" in entry:
                conditions = status(*key, self.entries)["Conditions"] if key[0] in KINDS_WITH_STATUS else ()
                unbound = [
                    (item["Resource"].get("Name", ""), item["Reason"], item["Message"])
                    for item in conditions
                    if (item["Type"], item["Status"]) == ("Bound", "False")
                ]
                listeners = [item for item in self.listeners.values() if key in item.hosts]
                routes[key] = Route(listeners, entry.get("Hostnames") or (), unbound)
        return routes

    @cached_property
    def certificates(self) -> Mapping[str, Certificate]:
        """By object ID."""
        used = {key for (kind, _), entry in self.entries.items() for key in references_of_entry(kind, entry)}
        loaded = [(file, proxy.node) for proxy in self.traffic.proxies for file in proxy.observed.files]
        files = {file.path: (file, node) for file, node in sorted(loaded, key=lambda item: -item[0].expires)}
        orders = {order.name: order for order in self.orders}
        certificates = {}
        for (kind, name), entry in self.entries.items():
            file = None
            node = ""
            order = None
            if kind == INLINE_CERTIFICATE.name:
                file = _parse_certificate(entry.get("Certificate", ""))
            elif kind == FILE_SYSTEM_CERTIFICATE.name:
                file, node = files.get(entry.get("Certificate", ""), (None, ""))
            elif kind in CERTIFICATE_KINDS and (kind, name) in used and (order := orders.get(name)):
                file = CertificateFile("", tuple(entry.get("Hosts", ())), order.expires)
            if kind in CERTIFICATE_KINDS:
                certificates[object_id(kind, name)] = Certificate(kind, name, (kind, name) in used, file, node, order)
        return certificates

    def without_remote(self, remote: Iterable[Set[str]]) -> Entries:
        """Return the entries without those that only other datacenters use. ``remote``: the services of each."""
        elsewhere = {name for names in remote for name in names} - set(self.services)
        gateways = elsewhere.intersection(self.names_of(*ALL_GATEWAYS))
        kept: dict[Key, Any] = {}
        unused: dict[Key, Any] = {}
        for (kind, name), entry in self.entries.items():
            if kind in ALL_GATEWAYS:
                if name not in gateways:
                    kept[kind, name] = entry
            elif entry.get("Parents"):
                if parents := [parent for parent in entry["Parents"] if parent.get("Name") not in gateways]:
                    kept[kind, name] = {**entry, "Parents": parents}
            else:
                targets = {split_qualified_name(target)[0] for target in services_of(kind, entry)}
                is_remote = targets and targets - {name} <= elsewhere and {name, *targets} & elsewhere
                (unused if is_remote and name not in self.services else kept)[kind, name] = entry
        while unused:  # a service's routing entries apply wherever the service is called
            needed = Declared(kept, self.traffic).users
            if not (used := [key for key in unused if key[1] in needed]):
                break
            kept |= {key: unused.pop(key) for key in used}
        return {key: kept[key] for key in self.entries if key in kept}


def without_local_datacenter(entries: Entries, datacenter: str) -> Entries:
    """Return the entries without the resolvers' references to the local datacenter, which select no other cluster."""

    def strip(value: Any, key: str = "") -> Any:
        if isinstance(value, Mapping):
            return {name: strip(item, name) for name, item in value.items()}
        if isinstance(value, list | tuple):
            return [strip(item, key) for item in value]
        return "" if key in ("Datacenter", "Datacenters") and str(value).lower() == datacenter.lower() else value

    return {
        key: strip({**entry, "Name": key[1]}) if key[0] == SERVICE_RESOLVER.name else entry
        for key, entry in entries.items()
    }


@lru_cache(maxsize=4096)
def _parse_certificate(text: str) -> CertificateFile:
    try:
        leaf = x509.load_pem_x509_certificates(pem.normalized(text.encode()))[0]
        return CertificateFile("", tuple(sorted(names_of(leaf))), leaf.not_valid_after_utc.timestamp())
    except (ValueError, x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
        return CertificateFile("", error=str(error))
