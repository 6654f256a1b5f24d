"""Consul's definitions of services and checks, as registered with an agent, and their catalog rows."""

import ipaddress
import re
from collections.abc import Iterator, Mapping
from typing import Any, ClassVar

import msgspec

from node.config.definitions.check_targets import parse_target, parse_url
from node.config.definitions.probe_fields import ProbeFields
from node.config.definitions.proxy import ProxyDefinition
from node.config.input.consul_json import Duration
from raftstate.model.proxy.settings import resolve_settings
from raftstate.model.proxy.transparent import REGISTERED_ADDRESS, extra_address_problem
from raftstate.model.rows.app_check import opt_out_problem
from raftstate.model.rows.catalog import (
    ALL_GATEWAYS,
    CRITICAL,
    KIND_CONNECT_PROXY,
    KIND_MESH_GATEWAY,
    LISTENING_CHECK,
    SIDECAR_SUFFIX,
    STATUSES,
    Check,
    ServiceInstance,
    Weights,
    service_ports_problem,
    with_default_ports,
)
from raftstate.model.rows.ports import Ports, default_port
from raftstate.model.values.address import host_port, is_ip, listen_address, without_password
from raftstate.model.values.clean import Address, Name, TaggedAddress, bare_host
from raftstate.model.values.durations import format_duration
from raftstate.model.values.input_warnings import warn, warn_if_lenient
from raftstate.model.wire import Wire, from_fields_of

TYPE_SIDECAR = "lictor-sidecar"
"""Type of the check whose status reflects a sidecar's configuration stream."""
MIN_INTERVAL_S = 1.0
"""Shorter check intervals are raised to one second, as in Consul."""

_METHOD = re.compile(r"[!#$%&'*+.^_`|~0-9A-Za-z-]+")
SCRIPTS_DISABLED = (
    "Scripts are disabled on this agent; to enable, configure 'enable_script_checks' or 'enable_local_script_checks' "
    "to true"
)
REMOTE_SCRIPTS_DISABLED = (
    "Scripts are disabled on this agent from remote calls; to enable, configure 'enable_script_checks' to true"
)


class BadDefinition(ValueError):
    """An invalid definition. The HTTP API responds with status 400 and this message."""


class CheckDefinition(ProbeFields, frozen=True):
    """A health check. Exactly one type of check is set."""

    aliases: ClassVar[Mapping[str, str]] = {"ScriptArgs": "Args", "ID": "CheckID", "Alias": "AliasService"}
    """Alternative field names; see `node.config.input.consul_json`."""
    internal: ClassVar[frozenset[str]] = frozenset(("sidecar",))
    """Fields that only the agent itself sets."""

    check_id: Name = ""
    name: Name = ""
    notes: str = ""
    service_id: Name = ""
    status: str = ""
    """Status before the first run; critical when empty."""
    args: tuple[str, ...] = ()
    alias_node: Name = ""
    alias_service: Name = ""
    ttl: Duration = 0.0
    interval: Duration = 0.0
    timeout: Duration = 0.0
    deregister_critical_service_after: Duration = 0.0
    sidecar: bool = False
    """Whether the check's status reflects a sidecar's configuration stream."""

    def type(self) -> str:
        """Return the check's type as Consul names it; empty when none is set."""
        if self.sidecar:
            return TYPE_SIDECAR
        kinds = self._type_fields()
        return {"Args": "script"}.get(kinds[0], kinds[0].lower()) if kinds else ""

    def _type_fields(self) -> list[str]:
        """Return the fields that are set and select a check type. A valid check has exactly one."""
        fields = {
            "Args": self.args, "HTTP": self.http, "TCP": self.tcp, "UDP": self.udp, "GRPC": self.grpc,
            "H2PING": self.h2ping, "Alias": self.alias_node or self.alias_service, "TTL": self.ttl,
        }  # fmt: skip
        return [name for name, value in fields.items() if value]

    def target(self) -> str:
        """Return the target for display: a URL without its password, an address or a program."""
        return (
            without_password(self.http) or self.tcp or self.udp or self.grpc or self.h2ping or "".join(self.args[:1])
        )

    def _addresses(self) -> tuple[tuple[str, str], ...]:
        return ("TCP", self.tcp), ("UDP", self.udp), ("H2PING", self.h2ping), ("GRPC", self.grpc)

    def _malformed_address(self) -> str:
        """Return why the check's address cannot be parsed, or an empty string."""
        for kind, target in self._addresses():
            address = target.partition("/")[0] if kind == "GRPC" else target
            if kind == "GRPC" and address and ":" not in address:
                continue  # as in Consul, this is accepted, and the check fails because it has no port
            if target:
                try:
                    parse_target(address)
                except ValueError as error:
                    return f"{kind}: {error}"
        return ""

    def _unusable_target(self) -> str:
        """Return why every probe would fail, or an empty string."""
        for kind, target in self._addresses():
            if "://" in target:
                return f"{kind}: {without_password(target)[:80]!r} must not have a scheme; use HOST:PORT"
        if self.http:
            try:
                parse_url(self.http)
            except ValueError as error:
                return f"HTTP: {error}"
        if self.http and self.method and not _METHOD.fullmatch(self.method):
            return f"Method: {self.method[:80]!r} is not a valid HTTP method"
        return ""

    def _target_problem(self) -> str:
        failure = self._unusable_target() or self._malformed_address()
        return "" if failure and warn_if_lenient(f"{failure}. The check will always fail") else failure

    def _ambiguous_address(self) -> str:
        """Return why the port of the check's address may be the end of an IPv6 address, or an empty string."""
        for kind, target in self._addresses():
            if target.count(":") > 1 and is_ip(target.partition("/")[0]):
                problem = f"{kind}: {target[:80]!r} is not HOST:PORT, with an IPv6 address in brackets"
                return "" if warn_if_lenient(f"{problem}. Its last part is taken for the port") else problem
        return ""

    def problem(self, *, scripts_enabled: bool, is_stored: bool = False) -> str:
        """Return why this check cannot be run, or an empty string."""
        kinds = self._type_fields()
        if len(kinds) > 1 and "TTL" in kinds:
            return "Interval and TTL cannot both be specified"
        if len(kinds) > 1:
            return f"a check can have only one type, but {' and '.join(kinds)} are set"
        if not kinds and not self.sidecar:
            return "TTL must be > 0 for TTL checks, or set one of HTTP, TCP, UDP, GRPC, H2PING, Alias, Args"
        if self.ttl < 0 or self.interval < 0 or self.timeout < 0:
            return "TTL, Interval and Timeout must not be negative"
        if kinds and kinds[0] not in ("TTL", "Alias") and self.interval <= 0:
            return "Interval must be > 0 for Script, HTTP, H2PING, TCP, UDP or GRPC checks"
        if problem := self._target_problem():
            return problem
        if not is_stored and (problem := self._ambiguous_address()):
            return problem
        if self.args and not scripts_enabled:
            return SCRIPTS_DISABLED
        if self.status and self.status not in STATUSES:
            return f"Status must be one of passing, warning, critical, not {self.status!r}"
        if self.failures_before_critical and self.failures_before_warning > self.failures_before_critical:
            return "FailuresBeforeWarning can't be higher than FailuresBeforeCritical"
        if self.output_max_size < 1:
            return "MaxOutputMaxSize must be positive"
        return ""

    def to_row(self, node: str, service: ServiceInstance | None) -> Check:
        """Return this check's initial catalog row. As in Consul, the probe's settings stay on the agent."""
        is_periodic = self.type() not in ("ttl", "alias", TYPE_SIDECAR)
        return from_fields_of(
            Check,
            self,
            node=node,
            name=self.name or self.check_id,
            status=self.status or CRITICAL,
            service_name=service.service if service else "",
            service_tags=service.tags if service else (),
            type=self.type(),
            interval=format_duration(max(self.interval, MIN_INTERVAL_S)) if is_periodic and self.interval else "",
            timeout=format_duration(self.timeout) if is_periodic and self.timeout else "",
        )


class ServiceAddress(Wire, frozen=True):
    """An address of an instance under a tag, such as ``lan`` or ``wan``."""

    address: TaggedAddress = ""
    port: int = 0


class ConnectDefinition(Wire, frozen=True):
    """The ``Connect`` part of a service definition."""

    native: bool = False
    sidecar_service: ServiceDefinition | None = None


class ServiceDefinition(Wire, frozen=True):
    """A service instance as registered with the agent (Consul's agent service definition)."""

    name: Name = ""
    id: Name = ""
    kind: Name = ""
    tags: tuple[Name, ...] = ()
    address: Address = ""
    tagged_addresses: dict[str, ServiceAddress] = {}
    port: int = 0
    meta: dict[str, str] = {}
    weights: Weights | None = None
    enable_tag_override: bool = False
    check: CheckDefinition | None = None
    checks: tuple[CheckDefinition, ...] = ()
    proxy: ProxyDefinition | None = None
    connect: ConnectDefinition | None = None
    locality: dict[str, str] = {}
    ports: Ports = msgspec.UNSET

    def service_id(self) -> str:
        """Return the instance's ID, which defaults to its name."""
        return self.id or self.name

    def _tagged_addresses(self) -> dict[str, Any]:
        """Return the tagged addresses. As in Consul, the LAN and WAN tags default to the instance's address."""
        addresses: dict[str, Any] = msgspec.to_builtins(self.tagged_addresses)
        try:
            version = ipaddress.ip_address(self.address).version
        except ValueError:
            return addresses
        address = {"Address": self.address, "Port": self.port or default_port(self.ports)}
        return {f"lan_ipv{version}": address, f"wan_ipv{version}": address} | addresses

    def to_row(self, node: str, datacenter: str = "") -> ServiceInstance:
        """Return the catalog row of this instance, on a node of this datacenter."""
        proxy = self.proxy
        if proxy is not None and self.kind == KIND_CONNECT_PROXY:
            proxy = msgspec.structs.replace(
                proxy,
                local_service_address=proxy.local_service_address or "127.0.0.1",
                upstreams=tuple(
                    msgspec.structs.replace(upstream, destination_type=upstream.destination_type.lower() or "service")
                    for upstream in proxy.upstreams
                ),
            )
        row = from_fields_of(
            ServiceInstance,
            self,
            node=node,
            id=self.service_id(),
            service=self.name,
            weights=self.weights or Weights(),
            tagged_addresses=self._tagged_addresses(),
            proxy=proxy.to_row(datacenter) if proxy is not None else None,
            connect_native=bool(self.connect and self.connect.native),
        )
        return with_default_ports(row)

    def given_checks(self) -> tuple[CheckDefinition, ...]:
        """Return the checks as given. An empty ``Check`` is ignored, as in Consul."""
        return ((self.check,) if self.check not in (None, CheckDefinition()) else ()) + self.checks

    def all_checks(self) -> tuple[CheckDefinition, ...]:
        """Return the checks with Consul's IDs: ``service:<id>``, or ``service:<id>:1`` … if there are several."""
        checks = self.given_checks()
        result = []
        for number, check in enumerate(checks, 1):
            suffix = f":{number}" if len(checks) > 1 else ""
            check_id = check.check_id or f"service:{self.service_id()}{suffix}"
            name = check.name or f"Service '{self.name}' check"
            result.append(
                msgspec.structs.replace(
                    check, check_id=check_id, name=name, service_id=self.service_id(), sidecar=check.sidecar
                )
            )
        return tuple(result)

    def problem(self) -> str:
        """Return why this definition is invalid, using Consul's message if there is one; empty if it is valid."""
        if not self.name:
            return "Missing service name"
        if self.weights is not None and (self.weights.passing < 1 or self.weights.warning < 0):
            return "Invalid Weights: passing must be at least 1 and warning at least 0"
        if not 0 <= self.port <= 65535:
            return f"Invalid port {self.port}: it must be between 0 and 65535"
        if problem := service_ports_problem(self.kind, self.ports, self.port):
            return problem
        if problem := _meta_problem(self.meta, self.kind) or opt_out_problem(self.meta):
            return f"Invalid Service Meta: {problem}"
        if self.address in ("0.0.0.0", "::", "[::]"):
            return f"Invalid service address: {self.address!r} is not an address that clients can connect to"
        if (virtual := self.tagged_addresses.get(REGISTERED_ADDRESS)) and (
            problem := extra_address_problem(virtual.address)
        ):
            warn(f"transparent proxies ignore the tagged address virtual: {virtual.address[:80]!r} {problem}")
        if self.kind not in ("", KIND_CONNECT_PROXY, *ALL_GATEWAYS):
            kinds = ", ".join((KIND_CONNECT_PROXY, *ALL_GATEWAYS))
            return f"Kind {self.kind!r} is not supported: use {kinds}, or omit it"
        if self.kind == KIND_CONNECT_PROXY:
            if self.proxy is None or not self.proxy.destination_service_name:
                return "Proxy.DestinationServiceName must be non-empty for Connect proxy services"
            if self.port <= 0:
                return "Port or SocketPath must be set for a Connect proxy"
            if problem := self.proxy.problem():
                return problem
            if self.connect is not None and self.connect.native:
                return "A Proxy cannot also be Connect Native, only typical services"
            if self.connect is not None and self.connect.sidecar_service is not None:
                return "Proxy services cannot have a Connect.SidecarService of their own"
        elif self.proxy is not None and self.proxy.destination_service_name:
            return "Proxy.DestinationServiceName is only for services of Kind connect-proxy"
        sidecar = self.connect.sidecar_service if self.connect is not None else None
        if sidecar is not None:
            if sidecar.proxy is not None and (problem := sidecar.proxy.problem()):
                return problem
            if problem := service_ports_problem(KIND_CONNECT_PROXY, sidecar.ports, sidecar.port):
                return problem
            if sidecar.id:
                return "sidecar service cannot specify an ID as this is managed by the agent"
            if sidecar.connect is not None:
                return "sidecar service cannot have a nested Connect definition"
        return ""


def registration_problems(service: ServiceDefinition) -> Iterator[tuple[CheckDefinition | None, str]]:
    """Yield why an agent rejects a service or a sidecar, each time with the check that it concerns, if any."""
    if problem := service.problem():
        yield None, problem
    for check in service.all_checks():
        if problem := check.problem(scripts_enabled=True):
            yield check, problem


def _meta_problem(meta: dict[str, str], kind: str) -> str:
    """Return what is wrong with a service's metadata, in Consul's words, or an empty string."""
    for key, value in meta.items():
        pair = f"Couldn't load metadata pair ({key[:128]!r}, {value[:128]!r})"
        if not re.fullmatch(r"[a-zA-Z0-9_-]+", key):
            return f"{pair}: Key contains invalid characters"
        if key.startswith("consul-") and (kind, key) != (KIND_MESH_GATEWAY, "consul-wan-federation"):
            return f"{pair}: Key prefix 'consul-' is reserved for internal use"
    return ""


def sidecar_of(service: ServiceDefinition, port: int, node_address: str) -> ServiceDefinition | None:
    """Return the sidecar registration for ``Connect.SidecarService``, with Consul's defaults.

    Source: Consul, "Register a service mesh proxy": the ID, name, tags, metadata and locality derive from the
    service's. The default checks are a TCP check of the mesh listener and an alias of the service.
    """
    sidecar = service.connect.sidecar_service if service.connect is not None else None
    if sidecar is None:
        return None
    service_id = service.service_id()
    proxy = sidecar.proxy or ProxyDefinition()
    proxy = msgspec.structs.replace(
        proxy,
        destination_service_name=service.name,
        destination_service_id=service_id,
        local_service_address=proxy.local_service_address or "127.0.0.1",
        local_service_port=proxy.local_service_port
        or default_port(proxy.local_service_ports)
        or service.port
        or default_port(service.ports),
    )
    address = sidecar.address or bare_host(service.address) or ""
    port = sidecar.port or port
    checks = sidecar.given_checks()
    if not checks:
        checks = (
            CheckDefinition(
                name=LISTENING_CHECK,
                tcp=_listener_address(proxy, address, port, node_address),
                interval=10.0,
            ),
            CheckDefinition(name=f"Connect Sidecar Aliasing {service_id}", alias_service=service_id),
        )
    return msgspec.structs.replace(
        sidecar,
        id=service_id + SIDECAR_SUFFIX,
        name=sidecar.name or service.name + SIDECAR_SUFFIX,
        kind=KIND_CONNECT_PROXY,
        tags=sidecar.tags or service.tags,
        meta=sidecar.meta or service.meta,
        locality=sidecar.locality or service.locality,
        address=address,
        port=port,
        proxy=proxy,
        check=None,
        checks=checks,
        connect=None,
    )


def _listener_address(proxy: ProxyDefinition, address: str, port: int, node_address: str) -> str:
    """Return the address at which the local agent reaches a sidecar's mesh listener."""
    settings = resolve_settings(proxy.config)
    host = listen_address(settings.bind_address, address, node_address)
    number = settings.bind_port or port
    return host_port({"0.0.0.0": "127.0.0.1", "::": "::1"}.get(host, host), number)
