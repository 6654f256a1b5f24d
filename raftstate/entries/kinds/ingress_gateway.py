"""``ingress-gateway``: Consul's older way to configure a gateway's listeners and the services behind them."""

import re
from collections.abc import Mapping
from typing import Any, override

from raftstate.entries.kinds.api_gateway import GatewayTls, hostname_problems
from raftstate.entries.kinds.definition import EditorHelp, Kind
from raftstate.entries.kinds.http_route import BackendSchema
from raftstate.entries.schema import Entry, Problems, Schema, count_problems, duplicate_indexes
from raftstate.entries.upstream_limits import warn_if_invalid
from raftstate.model.proxy.plan import HTTP_PROTOCOLS, HeaderChange

ALL = "*"
"""As a service name: every service that has the listener's protocol."""
_PROTOCOLS = ("tcp", *HTTP_PROTOCOLS)
_PORT = re.compile(r"(?<=.):[0-9]{1,5}\Z")
_NO_CUSTOM_CERTIFICATES = (
    "to use your own certificates, configure the listeners as an api-gateway: docs/tasks/ingress.md"
)


def _without_port(host: str) -> str:
    return _PORT.sub("", host) if ":" in host else host


class IngressTls(GatewayTls, frozen=True):
    """``TLS`` of the gateway or of a listener."""

    sds_advice = _NO_CUSTOM_CERTIFICATES


class IngressService(BackendSchema, frozen=True):
    """One of a listener's ``Services``."""

    hosts: tuple[str, ...] = ()
    """Defaults to ``NAME.ingress.*``."""
    request_headers: HeaderChange | None = None
    response_headers: HeaderChange | None = None
    tls: dict[str, Any] | None = None
    max_connections: int = 0
    max_pending_requests: int = 0
    max_concurrent_requests: int = 0
    passive_health_check: dict[str, Any] | None = None
    meta: dict[str, str] | None = None

    unsupported_fields = {"TLS": (_NO_CUSTOM_CERTIFICATES, ())}

    required_fields = ("Name",)

    @property
    @override
    def limit_fields(self) -> Mapping[str, Any] | None:
        fields = {
            "MaxConnections": self.max_connections,
            "MaxPendingRequests": self.max_pending_requests,
            "MaxConcurrentRequests": self.max_concurrent_requests,
            "PassiveHealthCheck": self.passive_health_check,
        }
        return fields if any(fields.values()) else None

    @property
    def hostnames(self) -> tuple[str, ...]:
        """``Hosts`` without their ports, which gateways do not match on."""
        return tuple(dict.fromkeys(map(_without_port, self.hosts)))

    @override
    def problems(self) -> Problems:
        for position, host in enumerate(self.hosts):
            if any(hostname_problems(_without_port(host).replace("_", "a"), "")):
                yield from hostname_problems(host, f"Hosts[{position}]")


class IngressListener(Schema, frozen=True):
    """One of a gateway's ``Listeners``."""

    port: int = 0
    protocol: str = ""
    """Empty means tcp."""
    tls: IngressTls | None = None
    services: tuple[IngressService, ...] = ()

    @override
    def problems(self) -> Problems:
        if not 0 < self.port < 65536:
            yield "Port", f"{self.port} is not a valid port"
        if self.protocol.lower() not in ("", *_PROTOCOLS):
            yield "Protocol", f"{self.protocol!r} is not one of {', '.join(_PROTOCOLS)}"
        if not self.services:
            yield "Services", "must name a service"
        yield from count_problems(self.services, "Services")
        owners: dict[str, str] = {}
        for number, service in enumerate(self.services):
            without_port = set(service.hosts)
            for host in (item for item in service.hostnames if item not in without_port) if service.hosts else ():
                if owners.setdefault(host.lower(), service.name) != service.name:
                    yield (
                        f"Services[{number}].Hosts",
                        f"{host!r} is listed twice: hosts are matched without their ports",
                    )
        is_tcp = self.protocol.lower() in ("", "tcp")
        if is_tcp and len(self.services) > 1:
            yield "Services", "a tcp listener can have only one service"
        for number in duplicate_indexes(item.reference for item in self.services):
            yield f"Services[{number}].Name", f"{self.services[number].name!r} is listed twice"
        hosts: set[str] = set()
        for number, service in enumerate(self.services):
            at = f"Services[{number}]"
            if is_tcp and service.name == ALL:
                yield f"{at}.Name", "'*' requires an HTTP protocol"
            if service.hosts and (is_tcp or service.name == ALL):
                yield f"{at}.Hosts", "requires a named service and an HTTP protocol"
            if is_tcp and (service.request_headers or service.response_headers):
                yield at, "header changes require an HTTP protocol"
            for position, host in enumerate(service.hosts):
                if host.lower() in hosts:
                    yield f"{at}.Hosts[{position}]", f"{host!r} is listed twice"
                hosts.add(host.lower())


class IngressEntry(Entry, frozen=True):
    """``ingress-gateway``"""

    listeners: tuple[IngressListener, ...] = ()
    tls: IngressTls | None = None
    defaults: dict[str, Any] | None = None

    @override
    def problems(self) -> Problems:
        yield from count_problems(self.listeners, "Listeners")
        for number in duplicate_indexes(listener.port for listener in self.listeners):
            yield f"Listeners[{number}].Port", f"{self.listeners[number].port} is the port of an earlier listener"

    @override
    def input_problems(self) -> Problems:
        for number, listener in enumerate(self.listeners):
            for position, service in enumerate(listener.services):
                if "*" in service.hostnames and tls_of(self, listener) is not None:
                    at = f"Listeners[{number}].Services[{position}].Hosts"
                    yield at, "'*' cannot be used with TLS, because the certificate must list the hosts"
        warn_if_invalid(self.defaults, "Defaults")


def tls_of(entry: IngressEntry, listener: IngressListener) -> IngressTls | None:
    """Return a listener's TLS settings, including those inherited from the gateway; None if it accepts plaintext."""
    listener_tls, gateway_tls = listener.tls or IngressTls(), entry.tls or IngressTls()
    if not (listener_tls.enabled or gateway_tls.enabled):
        return None
    return IngressTls(
        True,
        listener_tls.tls_min_version or gateway_tls.tls_min_version,
        listener_tls.tls_max_version or gateway_tls.tls_max_version,
        listener_tls.cipher_suites or gateway_tls.cipher_suites,
    )


INGRESS_GATEWAY = Kind(
    "ingress-gateway",
    IngressEntry,
    read="service",
    write="mesh",
    level=1,
    destination_fields=("Listeners.Services.Name",),
    editor=EditorHelp(
        label="Ingress gateway",
        description="Consul's predecessor of the API gateway: listeners and the services behind them.",
        fields={
            "Listeners": "Port, Protocol (tcp, http, http2 or grpc), Services",
            "Services": "Name (* for all services with the listener's protocol), and Hosts (default: NAME.ingress.*)",
            "TLS.Enabled": "serve HTTPS with a certificate from the mesh CA",
        },
        template={"Listeners": [{"Port": 8080, "Protocol": "http", "Services": [{"Name": "web", "Hosts": ["*"]}]}]},
    ),
)
