"""``api-gateway``: the listeners on which a gateway accepts ingress traffic."""

import typing
from typing import Any, ClassVar

import msgspec
from msgspec.structs import replace

from raftstate.entries.gateway_filters import ClientAddressesFilter
from raftstate.entries.http_validation import HOSTNAME
from raftstate.entries.kinds.definition import EditorHelp, Kind
from raftstate.entries.schema import (
    NamespacedSchema,
    Problems,
    Schema,
    StatusEntry,
    count_problems,
    duplicate_indexes,
)
from raftstate.entries.unsupported import is_non_default
from raftstate.entries.untyped_fields import checked_fields
from raftstate.entries.upstream_limits import GatewayLimits
from raftstate.model.proxy.plan import HTTP_PROTOCOLS, PROTOCOLS
from raftstate.model.proxy.sidecar import ClientValidation
from raftstate.model.rows.catalog import KIND_INGRESS_GATEWAY
from raftstate.model.rows.jwt import JwtRequirement
from raftstate.model.values.address import is_network
from raftstate.model.values.tls_suites import openssl_names
from raftstate.model.wire import Wire

CERTIFICATE_KINDS = ("inline-certificate", "file-system-certificate", "acme-certificate")
ALPN_MAX = 16
TLS_VERSIONS = ("", "TLS_AUTO", "TLSv1_2", "TLSv1_3")


class CertificateRef(NamespacedSchema, frozen=True):
    """A reference to a certificate entry."""

    kind: str = ""
    name: str = ""

    required_fields = ("Name",)

    @typing.override
    def problems(self) -> Problems:
        if self.kind not in CERTIFICATE_KINDS:
            yield "Kind", f"{self.kind!r} is not one of {', '.join(CERTIFICATE_KINDS)}"


MESH_CERTIFICATE = CertificateRef(kind=KIND_INGRESS_GATEWAY)
"""Stands for the certificate that the mesh CA issues to the gateway. No entry can contain it."""


class GatewayTls(Schema, frozen=True):
    """``TLS`` of a gateway. If enabled, it serves a certificate issued by the mesh CA."""

    enabled: bool = False
    tls_min_version: str = ""
    tls_max_version: str = ""
    cipher_suites: tuple[str, ...] = ()
    sds: dict[str, Any] | None = None

    sds_advice: ClassVar[str] = "SDS is not supported: list the certificates in TLS.Certificates of each listener"

    @typing.override
    def input_problems(self) -> Problems:
        if self.sds:
            yield "SDS", self.sds_advice
        for field, version in (("TLSMinVersion", self.tls_min_version), ("TLSMaxVersion", self.tls_max_version)):
            if version not in TLS_VERSIONS:
                yield field, f"{version!r} is not one of {', '.join(TLS_VERSIONS[1:])}"
        try:
            openssl_names(self.cipher_suites)
        except ValueError as error:
            yield "CipherSuites", str(error)


class _TlsField(Schema, frozen=True):
    tls: GatewayTls


class ListenerTls(Schema, frozen=True):
    """``TLS`` of a listener. It terminates TLS for HTTP or TCP, unless ``Mode`` is ``passthrough``."""

    certificates: tuple[CertificateRef, ...] = ()
    min_version: str = ""
    max_version: str = ""
    cipher_suites: tuple[str, ...] = ()
    sds: dict[str, Any] | None = None
    client_validation: ClientValidation | None = None
    mode: str = ""
    alpn: tuple[str, ...] = msgspec.field(default=(), name="ALPN")

    @property
    def is_passthrough(self) -> bool:
        """Whether TLS is relayed to the service instead of being terminated."""
        return self.mode.lower() == "passthrough"

    @typing.override
    def problems(self) -> Problems:
        if self.mode.lower() not in ("", "terminate", "passthrough"):
            yield "Mode", f"{self.mode!r} is neither terminate nor passthrough"
        if self.is_passthrough and any(msgspec.structs.astuple(msgspec.structs.replace(self, mode=""))):
            yield "Mode", "passthrough leaves TLS to the service: remove the other TLS settings"
        if len(self.alpn) > ALPN_MAX or not all(item.isascii() and 0 < len(item) < 256 for item in self.alpn):
            yield "ALPN", f"must be up to {ALPN_MAX} protocol names of 1 to 255 ASCII characters"
        for field, version in (("MinVersion", self.min_version), ("MaxVersion", self.max_version)):
            if version not in TLS_VERSIONS:
                yield field, f"{version!r} is not one of {', '.join(TLS_VERSIONS[1:])}"

    @typing.override
    def input_problems(self) -> Problems:
        if self.sds:
            yield "SDS", "SDS is not supported: list the certificates in Certificates"
        if (validation := self.client_validation) is None:
            return
        if bool(validation.ca_cert) == bool(validation.ca_file):
            yield (
                "ClientValidation",
                "must have either CACert or CAFile, with the CAs that sign client certificates",
            )
        elif validation.ca_cert and "-----BEGIN CERTIFICATE-----" not in validation.ca_cert:
            yield "ClientValidation.CACert", "is not in PEM format: 'BEGIN CERTIFICATE' is missing"
        elif validation.ca_file and not validation.ca_file.startswith("/"):
            yield "ClientValidation.CAFile", "must be an absolute path on the gateway's host"


class ListenerPolicy(Wire, frozen=True):
    """``Default`` and ``Override`` of a listener."""

    jwt: JwtRequirement | None = msgspec.field(default=None, name="JWT")


class ProxyProtocol(Schema, frozen=True):
    """``ProxyProtocol`` of a listener."""

    accept: bool = False
    """Connections from ``TrustedProxies`` must start with a PROXY protocol v1 or v2 header."""
    send: str = ""
    """The PROXY protocol version to send to the service."""

    @typing.override
    def problems(self) -> Problems:
        if self.send not in ("", "v1", "v2"):
            yield "Send", f"{self.send!r} is neither v1 nor v2"


class Listener(Schema, frozen=True):
    """One of a gateway's ``Listeners``."""

    name: str = ""
    port: int = 0
    hostname: str = ""
    protocol: str = "http"
    max_request_headers_kb: int = 0
    trusted_proxies: tuple[str, ...] = ()
    tls: ListenerTls | None = None
    default: ListenerPolicy | None = None
    """Applies to routes that have no policy of their own."""
    override: ListenerPolicy | None = None
    """Applies to all routes, in place of their own policies."""
    client_addresses: ClientAddressesFilter | None = None
    proxy_protocol: ProxyProtocol | None = None

    @property
    def is_http(self) -> bool:
        """Whether it routes requests. All such listeners accept HTTP/1.1, HTTP/2 and gRPC."""
        return self.protocol in HTTP_PROTOCOLS

    @property
    def serves_mesh_certificate(self) -> bool:
        """Whether it has inherited the mesh certificate from its gateway."""
        return self.tls is not None and self.tls.certificates == (MESH_CERTIFICATE,)

    @property
    def uses_tls(self) -> bool:
        """Whether clients must speak TLS. An empty ``TLS`` block means that they do not."""
        return self.tls is not None and any(msgspec.structs.astuple(self.tls))

    @property
    def is_passthrough(self) -> bool:
        """Whether TLS is relayed to the service instead of being terminated."""
        return self.tls is not None and self.tls.is_passthrough

    @property
    def host_pattern(self) -> str:
        """``Hostname`` in lower case; empty if it matches all hosts."""
        return "" if self.hostname == "*" else self.hostname.lower()

    @property
    def accepts_proxy_protocol(self) -> bool:
        """Whether trusted proxies send a PROXY protocol header."""
        return self.proxy_protocol is not None and self.proxy_protocol.accept

    def inheriting(self, gateway: GatewayTls) -> Listener:
        """Return the listener with its gateway's TLS settings wherever it has none of its own."""
        if self.is_passthrough or not (gateway.enabled or self.uses_tls):
            return self
        own = self.tls or ListenerTls()
        tls = replace(
            own,
            certificates=own.certificates or ((MESH_CERTIFICATE,) if gateway.enabled else ()),
            min_version=own.min_version or gateway.tls_min_version,
            max_version=own.max_version or gateway.tls_max_version,
            cipher_suites=own.cipher_suites or gateway.cipher_suites,
        )
        return replace(self, tls=tls)

    @typing.override
    def problems(self) -> Problems:
        if "/" in self.name:
            yield "Name", f"{self.name!r} must not contain a slash"
        if self.protocol not in PROTOCOLS:
            yield "Protocol", f"{self.protocol!r} is not one of {', '.join(PROTOCOLS)}"
        if not 0 < self.port < 65536:
            yield "Port", f"{self.port} is not a valid port"
        yield from hostname_problems(self.hostname, "Hostname")
        yield from count_problems(self.trusted_proxies, "TrustedProxies")
        for network in self.trusted_proxies:
            if not is_network(network):
                yield "TrustedProxies", f"{network!r} is neither an IP address nor a network such as 10.0.0.0/8"
        if self.accepts_proxy_protocol and not self.trusted_proxies:
            yield "ProxyProtocol.Accept", "requires TrustedProxies: list the load balancers that send the header"
        if self.is_http:
            yield from self._tcp_only_problems()

    def _tcp_only_problems(self) -> Problems:
        if self.is_passthrough:
            yield "TLS.Mode", "passthrough requires Protocol tcp: the gateway cannot read encrypted requests"
        if self.tls is not None and not set(self.tls.alpn) <= {"h2", "http/1.1"}:
            yield "TLS.ALPN", "an http listener speaks only h2 and http/1.1: use Protocol tcp for other protocols"
        if self.proxy_protocol is not None and self.proxy_protocol.send:
            yield "ProxyProtocol.Send", "requires Protocol tcp: HTTP services get the address in X-Forwarded-For"

    @typing.override
    def input_problems(self) -> Problems:
        for field, value in (("Default", self.default), ("Override", self.override)):
            if value is not None and value.jwt is not None and self.protocol == "tcp":
                yield f"{field}.JWT", "requires Protocol http: TCP connections carry no JWT"


class GatewayEntry(StatusEntry, frozen=True):
    """``api-gateway``"""

    listeners: tuple[Listener, ...] = ()
    tls: dict[str, Any] | None = None
    """A `GatewayTls`, or any empty values, which older releases stored unchecked."""
    defaults: GatewayLimits | None = None

    @property
    def served_listeners(self) -> tuple[Listener, ...]:
        """The listeners, with the TLS settings that they inherit."""
        if not is_non_default(self.tls, ()):
            return self.listeners
        tls = msgspec.convert(self.tls, GatewayTls)
        return tuple(listener.inheriting(tls) for listener in self.listeners)

    @typing.override
    def problems(self) -> Problems:
        yield from count_problems(self.listeners, "Listeners")
        for number in duplicate_indexes(item.name for item in self.listeners):
            name = self.listeners[number].name
            yield f"Listeners[{number}].Name", f"{name!r} is the name of an earlier listener"
        first_on_port: dict[int, Listener] = {}
        for number, listener in enumerate(self.served_listeners):
            if (other := first_on_port.setdefault(listener.port, listener)) is not listener:
                yield from ((f"Listeners[{number}].{at}", text) for at, text in _port_conflicts(listener, other))
        for number in duplicate_indexes((item.port, item.host_pattern) for item in self.listeners):
            text = (
                f"{self.listeners[number].port} is the port of an earlier listener with the same Hostname: give "
                "each listener on a port its own Hostname"
            )
            yield f"Listeners[{number}].Port", text


def _port_conflicts(listener: Listener, other: Listener) -> Problems:
    """Yield why a listener cannot share the port of an earlier one."""
    conflict = f"{listener.port} is the port of an earlier listener, {other.name!r}"
    if listener.uses_tls != other.uses_tls:
        yield "Port", f"{conflict}: either all listeners on a port use TLS, or none does"
    if not listener.uses_tls and "tcp" in (listener.protocol, other.protocol):
        yield "Port", f"{conflict}: a tcp listener without TLS cannot be selected by hostname, so use another port"
    mismatch = f"must be the same as that of {other.name!r}, which has the same port"
    if set(listener.trusted_proxies) != set(other.trusted_proxies):
        yield "TrustedProxies", mismatch
    if listener.accepts_proxy_protocol != other.accepts_proxy_protocol:
        yield "ProxyProtocol.Accept", mismatch
    if not listener.uses_tls and listener.max_request_headers_kb != other.max_request_headers_kb:
        yield "MaxRequestHeadersKB", mismatch


def with_checked_tls(name: str, entry: dict[str, Any]) -> dict[str, Any]:
    """Validate the gateway's own ``TLS`` in user input, and normalize it. Raises BadEntry."""
    if not is_non_default(entry.get("TLS"), ()):
        return entry
    return entry | checked_fields(API_GATEWAY.name, name, {"TLS": entry["TLS"]}, _TlsField)


def with_certificate_kinds(entry: dict[str, Any]) -> dict[str, Any]:
    """Set Consul's default ``Kind`` on certificate references without one, in place. The entry need not be valid."""
    listeners = entry.get("Listeners")
    for listener in listeners if isinstance(listeners, list) else ():
        tls = listener.get("TLS") if isinstance(listener, dict) else None
        references = tls.get("Certificates") if isinstance(tls, dict) else None
        for reference in references if isinstance(references, list) else ():
            if isinstance(reference, dict) and not reference.get("Kind"):
                reference["Kind"] = "inline-certificate"
    return entry


def hostname_problems(name: str, at: str) -> Problems:
    """Reject anything but a hostname or a wildcard such as ``*.example.com``."""
    if name and name != "*" and not HOSTNAME.fullmatch(name):
        yield at, f"{name!r} is not a valid hostname or a wildcard such as *.example.com"


API_GATEWAY = Kind(
    "api-gateway",
    GatewayEntry,
    read="service",
    write="mesh",
    level=1,
    editor=EditorHelp(
        label="API gateway",
        description=(
            "The ports on which a gateway accepts ingress traffic. Attach an http-route or tcp-route to forward it."
        ),
        fields={
            "Listeners": "Name, Port, Protocol (http, http2, grpc or tcp), Hostname",
            "Hostname": "selects the listener, by SNI or Host, if several share a Port",
            "ProxyProtocol": "Accept (from TrustedProxies), and Send (v1 or v2, to a TCP service)",
            "TLS.Enabled": "on the gateway: listeners without Certificates serve one from the mesh CA",
            "TLS.Mode": "passthrough relays TLS to the service; the default is terminate",
            "TrustedProxies": "load balancers whose X-Forwarded-For header is trusted",
            "Default.JWT": "the JWT that requests must carry: Providers, each with a Name",
            "TLS.Certificates": "for HTTPS: Kind and Name of each certificate entry",
            "TLS.ClientValidation": "for mTLS: the CAs of client certificates, as CACert or as CAFile on the host",
        },
        template={"Listeners": [{"Name": "web", "Port": 8443, "Protocol": "http"}]},
    ),
)
