"""``api-gateway``: the listeners on which a gateway accepts ingress traffic."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

import msgspec

from raftstate.chain.form import Form, Part, Problems, StatusEntry, count, repeated
from raftstate.chain.gateway_filters import ClientAddressesFilter
from raftstate.chain.http_parts import HOSTNAME
from raftstate.chain.kinds.record import Kind, Page
from raftstate.model.address import is_network
from raftstate.model.jwt import JwtRequirement
from raftstate.model.sidecar import ClientValidation
from raftstate.model.wire import Wire

CERTIFICATE_KINDS = ("inline-certificate", "file-system-certificate", "acme-certificate")
TLS_VERSIONS = ("", "TLS_AUTO", "TLSv1_2", "TLSv1_3")


class CertificateRef(Form, frozen=True):
    """A reference to a certificate entry."""

    kind: str = ""
    name: str = ""

    needed = ("Name",)

    def problems(self) -> Problems:
        if self.kind not in CERTIFICATE_KINDS:
            yield "Kind", f"{self.kind!r} is not one of {', '.join(CERTIFICATE_KINDS)}"


class ListenerTls(Part, frozen=True):
    """``TLS`` of a listener. With ``Certificates``, it terminates TLS for HTTP or TCP."""

    certificates: tuple[CertificateRef, ...] = ()
    min_version: str = ""
    max_version: str = ""
    cipher_suites: tuple[str, ...] = ()
    sds: dict[str, Any] | None = None
    client_validation: ClientValidation | None = None

    def problems(self) -> Problems:
        for field, version in (("MinVersion", self.min_version), ("MaxVersion", self.max_version)):
            if version not in TLS_VERSIONS:
                yield field, f"{version!r} is not one of {', '.join(TLS_VERSIONS[1:])}"

    def unserved(self) -> Problems:
        if self.sds:
            yield "SDS", "SDS is not supported: list the certificates in Certificates"
        if (wanted := self.client_validation) is None:
            return
        if bool(wanted.ca_cert) == bool(wanted.ca_file):
            yield (
                "ClientValidation",
                "must have either CACert or CAFile, with the CAs that sign client certificates",
            )
        elif wanted.ca_cert and "-----BEGIN CERTIFICATE-----" not in wanted.ca_cert:
            yield "ClientValidation.CACert", "is not in PEM format: 'BEGIN CERTIFICATE' is missing"
        elif wanted.ca_file and not wanted.ca_file.startswith("/"):
            yield "ClientValidation.CAFile", "must be an absolute path on the gateway's host"


class ListenerPolicy(Wire, frozen=True):
    """``Default`` and ``Override`` of a listener."""

    jwt: JwtRequirement | None = msgspec.field(default=None, name="JWT")


class Listener(Part, frozen=True):
    """One of a gateway's ``Listeners``."""

    field_levels: ClassVar[Mapping[str, int]] = {"client_addresses": 2}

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

    def problems(self) -> Problems:
        if "/" in self.name:
            yield "Name", f"{self.name!r} must not contain a slash"
        if self.protocol not in ("http", "tcp"):
            yield "Protocol", f"{self.protocol!r} is neither http nor tcp"
        if not 0 < self.port < 65536:
            yield "Port", f"{self.port} is not a valid port"
        yield from hostname(self.hostname, "Hostname")
        yield from count(self.trusted_proxies, "TrustedProxies")
        for each in self.trusted_proxies:
            if not is_network(each):
                yield "TrustedProxies", f"{each!r} is neither an IP address nor a network such as 10.0.0.0/8"

    def unserved(self) -> Problems:
        for field, value in (("Default", self.default), ("Override", self.override)):
            if value is not None and value.jwt is not None and self.protocol == "tcp":
                yield f"{field}.JWT", "requires Protocol http: TCP connections carry no JWT"


class GatewayEntry(StatusEntry, frozen=True):
    """``api-gateway``"""

    listeners: tuple[Listener, ...] = ()
    tls: dict[str, Any] | None = None

    fields_unserved = {"TLS": ("a gateway has no TLS settings of its own: set TLS on its Listeners", ())}

    def problems(self) -> Problems:
        yield from count(self.listeners, "Listeners")
        for number in repeated(one.name for one in self.listeners):
            name = self.listeners[number].name
            yield f"Listeners[{number}].Name", f"{name!r} is the name of an earlier listener"
        for number in repeated(one.port for one in self.listeners):
            text = (
                f"{self.listeners[number].port} is the port of an earlier listener: use routes to serve several "
                "hosts on one port"
            )
            yield f"Listeners[{number}].Port", text


def hostname(name: str, at: str) -> Problems:
    """Reject anything but a hostname or a wildcard such as ``*.example.com``."""
    if name and name != "*" and not HOSTNAME.fullmatch(name):
        yield at, f"{name!r} is not a valid hostname or a wildcard such as *.example.com"


API_GATEWAY = Kind(
    "api-gateway",
    GatewayEntry,
    read="service",
    write="mesh",
    level=1,
    page=Page(
        label="API gateway",
        what="The ports on which a gateway accepts ingress traffic. Attach an http-route or tcp-route to forward it.",
        fields={
            "Listeners": "Name, Port, Protocol (http or tcp), Hostname",
            "TrustedProxies": "load balancers whose X-Forwarded-For header is trusted",
            "Default.JWT": "the JWT that requests must carry: Providers, each with a Name",
            "TLS.Certificates": "for HTTPS: Kind and Name of each certificate entry",
            "TLS.ClientValidation": "for mTLS: the CAs of client certificates, as CACert or as CAFile on the host",
        },
        fresh={"Listeners": [{"Name": "web", "Port": 8443, "Protocol": "http"}]},
    ),
)
