"""``service-defaults``: a service's protocol, limits and timeouts."""

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any, ClassVar, override

import msgspec

from raftstate.entries.destination import BadDestination, destination
from raftstate.entries.exposed import exposed_problems
from raftstate.entries.extensions import extension_problems
from raftstate.entries.kinds.definition import EditorHelp, Kind
from raftstate.entries.permissive import tls_mode_problems
from raftstate.entries.rate_limits import rate_limit_problems
from raftstate.entries.schema import Entry, NamespacedSchema, Problems, Schema
from raftstate.entries.transparent import transparent_problems
from raftstate.entries.unsupported import CONNECTION_BALANCE, MESH_GATEWAY
from raftstate.entries.upstream_limits import Limits, PassiveHealthCheck
from raftstate.model.proxy.plan import PROTOCOLS
from raftstate.model.proxy.settings import DECLARED, ENTRY_FIELDS, NUMBERS, TYPES
from raftstate.model.rows.ports import port_names_problem

_LAMBDA = "serverless.consul.hashicorp.com/"
"""The prefix of the ``Meta`` keys with which Consul's gateways invoke AWS Lambda functions."""


class UpstreamSchema(NamespacedSchema, frozen=True):
    """``UpstreamConfig.Defaults``, or one of its ``Overrides``."""

    name: str = ""
    protocol: str = ""
    connect_timeout_ms: int = 0
    limits: Limits | None = None
    passive_health_check: PassiveHealthCheck | None = None
    mesh_gateway: dict[str, Any] | None = None
    balance_outbound_connections: str = ""
    peer: str = ""

    unsupported_fields = {"MeshGateway": MESH_GATEWAY, "BalanceOutboundConnections": CONNECTION_BALANCE}

    @override
    def problems(self) -> Problems:
        if self.protocol not in ("", *PROTOCOLS):
            yield "Protocol", f"{self.protocol!r} is not one of {', '.join(PROTOCOLS)}"
        if self.connect_timeout_ms < 0:
            yield "ConnectTimeoutMs", "must not be negative"


class UpstreamConfig(Schema, frozen=True):
    """``UpstreamConfig`` of service-defaults: the settings of the service's outbound calls."""

    defaults: UpstreamSchema | None = None
    overrides: tuple[UpstreamSchema, ...] | None = None

    @override
    def problems(self) -> Problems:
        for number, part in enumerate(self.overrides or ()):
            if not part.name:
                yield f"Overrides[{number}].Name", "must name the upstream's service"

    @override
    def input_problems(self) -> Problems:
        if self.defaults is not None and self.defaults.name:
            yield "Defaults.Name", "is allowed only in Overrides: Defaults apply to all upstreams"
        if self.defaults is not None and self.defaults.peer:
            yield "Defaults.Peer", "is allowed only in Overrides: Defaults apply to all upstreams"


class PortDefaults(Schema, frozen=True):
    """One of ``Ports``."""

    name: str = ""
    protocol: str = ""

    @override
    def problems(self) -> Problems:
        if self.protocol not in ("", *PROTOCOLS):
            yield "Protocol", f"{self.protocol!r} is not one of {', '.join(PROTOCOLS)}"


def port_protocols(entry: Mapping[str, Any] | None) -> tuple[tuple[str, str], ...]:
    """Return the ports for which a stored entry sets a protocol, each with that protocol."""
    ports = (entry or {}).get("Ports") or ()
    return tuple((item["Name"], item["Protocol"]) for item in ports if item.get("Protocol"))


def _setting_field(key: str) -> tuple[str, type, Any]:
    kind = int if key in NUMBERS else TYPES[key]
    return key, kind, msgspec.field(default=kind(), name=ENTRY_FIELDS[key])


if TYPE_CHECKING:
    _WithProxySettings = Entry
else:
    _WithProxySettings = msgspec.defstruct("_WithProxySettings", map(_setting_field, ENTRY_FIELDS), bases=(Entry,))


class DefaultsEntry(_WithProxySettings, frozen=True):
    """``service-defaults``"""

    protocol: str = ""
    upstream_config: UpstreamConfig | None = None
    max_request_headers_kb: int = msgspec.field(default=0, name="MaxRequestHeadersKB")
    mode: str = ""
    external_sni: str = msgspec.field(default="", name="ExternalSNI")
    mutual_tls_mode: str = ""
    mesh_gateway: dict[str, Any] | None = None
    transparent_proxy: dict[str, Any] | None = None
    expose: dict[str, Any] | None = None
    destination: dict[str, Any] | None = None
    rate_limits: dict[str, Any] | None = None
    envoy_extensions: list[Any] | None = None
    trust_forwarded_for: tuple[str, ...] | None = None
    """A Lictor extension: the mesh callers whose ``X-Forwarded-For`` is trusted, in addition to ingress gateways."""
    ports: tuple[PortDefaults, ...] | None = None
    """A Lictor extension: the named ports whose protocol is not the service's."""

    field_levels: ClassVar[Mapping[str, int]] = {key: DECLARED[key].level for key in ENTRY_FIELDS}
    unsupported_fields = {
        "MeshGateway": MESH_GATEWAY,
        "BalanceInboundConnections": CONNECTION_BALANCE,
        "MaxRequestHeadersKB": ("request headers are always limited to 64 KB", ()),
        "ExternalSNI": ("is not supported: set the service's SNI in a terminating-gateway", ()),
    }

    @override
    def problems(self) -> Problems:
        yield from extension_problems(self.envoy_extensions)
        if self.protocol not in ("", *PROTOCOLS):
            yield "Protocol", f"{self.protocol!r} is not one of {', '.join(PROTOCOLS)}"
        if problem := port_names_problem([item.name for item in self.ports or ()]):
            yield "Ports", problem
        for key, field in ENTRY_FIELDS.items():
            if key in NUMBERS and getattr(self, key) < 0:
                yield field, "must not be negative"

    @override
    def input_problems(self) -> Problems:
        for key, value in (self.meta or {}).items():
            if key.startswith(_LAMBDA) and value == "true":
                yield f"Meta[{key!r}]", "give the AWS Lambda function a URL, and set its host as the Destination"
        try:
            external = destination({"Destination": self.destination})
            if (
                external is not None
                and self.protocol not in ("", "tcp")
                and any("*" in address for address in external.addresses)
            ):
                remedy = "list the hosts instead"
                yield "Destination.Addresses", f"a wildcard host requires Protocol tcp, not {self.protocol}; {remedy}"
        except BadDestination as error:
            yield f"Destination.{error.field}".rstrip("."), str(error)
        for number, caller in enumerate(self.trust_forwarded_for or ()):
            if not caller or "*" in caller or "@" in caller:
                yield f"TrustForwardedFor[{number}]", "must name one calling service, which cannot be in a peer"
        for key, field in ENTRY_FIELDS.items():
            if problem := DECLARED[key].problem(getattr(self, key)):
                yield field, problem
        yield from exposed_problems({"Expose": self.expose})
        yield from tls_mode_problems(self.mutual_tls_mode)
        yield from transparent_problems(self.mode, self.transparent_proxy)
        yield from rate_limit_problems({"RateLimits": self.rate_limits})


SERVICE_DEFAULTS = Kind(
    "service-defaults",
    DefaultsEntry,
    read="service",
    write="service",
    declares_service=True,
    reserved_names={"*": "must name one service; for all services, use proxy-defaults 'global'"},
    accepts_mode=True,
    always_included=("TransparentProxy", "MeshGateway", "Expose"),
    editor=EditorHelp(
        label="Service defaults",
        description="A service's protocol, limits and timeouts.",
        fields={
            "Protocol": "tcp, http, http2 or grpc",
            "Ports": "the Name and Protocol of each named port that has another protocol",
            "MaxInboundConnections": "maximum concurrent connections; 0 is unlimited",
            "LocalRequestTimeoutMs": "request timeout in milliseconds",
            "RateLimits": "requests per second that each instance accepts",
            "CallerAddress": "remote keeps mesh callers from looking local to the app; loopback does not",
            "TrustForwardedFor": "calling services, such as a reverse proxy, whose X-Forwarded-For is trusted",
            "EnvoyExtensions": "builtin/ext-authz asks an authorization server about each request",
            "UpstreamConfig": "limits for its outbound calls",
            "Destination": "Addresses and Port of an external service",
        },
        template={"Protocol": "http"},
    ),
)
