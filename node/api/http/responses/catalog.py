"""Response types for nodes, services, checks and instances in the catalog, health, discovery and agent endpoints.

A type derived from a model type declares only the fields that differ.
"""

from typing import Any, Literal, TypedDict

from msgspec import UNSET, UnsetType, field

from node.api.http.responses.common import ResponseBody
from raftstate.model.proxy.expose import ExposedPath
from raftstate.model.rows.catalog import CatalogService, Check, Node, TransparentProxy, Weights
from raftstate.model.rows.mesh_gateway import MeshGatewayConfig
from raftstate.model.rows.ports import Ports
from raftstate.model.wire import Wire

AggregatedStatus = Literal["passing", "warning", "critical", "maintenance"]


class NodeRow(Node, frozen=True, kw_only=True):
    """A node as the health and catalog endpoints show it."""

    tagged_addresses: dict[str, str] | None  # type: ignore[assignment]
    meta: dict[str, str] | None  # type: ignore[assignment]


class UpstreamRow(ResponseBody, frozen=True, kw_only=True):
    """One upstream of a proxy."""

    destination_type: str
    datacenter: str = ""
    destination_peer: str = ""
    destination_name: str
    local_bind_address: str = ""
    local_bind_port: int
    config: dict[str, Any] = {}
    mesh_gateway: MeshGatewayConfig
    upstream_name: str = ""
    destination_port: int | str = 0
    """The name of a port, or the number by which the service is looked up."""


class ExposeRow(ResponseBody, frozen=True, kw_only=True):
    """The paths that a sidecar exposes. Only its own agent returns them."""

    checks: bool = False
    paths: tuple[ExposedPath, ...] = ()


class ProxyRow(ResponseBody, frozen=True, kw_only=True):
    """The Proxy field of a service; almost empty if the service is not a proxy."""

    mode: str
    mesh_gateway: MeshGatewayConfig
    expose: ExposeRow
    destination_service_name: str | UnsetType = UNSET
    destination_service_id: str | UnsetType = UNSET
    local_service_address: str | UnsetType = UNSET
    local_service_port: int | UnsetType = UNSET
    config: dict[str, Any] = {}
    upstreams: tuple[UpstreamRow, ...] = ()
    transparent_proxy: TransparentProxy | UnsetType = UNSET
    local_service_ports: Ports = UNSET


class ConnectRow(ResponseBody, frozen=True, kw_only=True):
    """Whether a service is Connect-native."""

    native: bool = False


class _Service(ResponseBody, frozen=True, kw_only=True):
    id: str
    service: str
    tags: tuple[str, ...]
    address: str
    port: int
    weights: Weights
    enable_tag_override: bool
    tagged_addresses: dict[str, Any] = {}
    kind: str = ""
    locality: dict[str, str] = {}
    ports: Ports = UNSET


class ServiceRow(_Service, frozen=True, kw_only=True):
    """A service as ``/v1/health/service`` and ``/v1/catalog/node`` show it."""

    meta: dict[str, str] | None
    proxy: ProxyRow
    connect: ConnectRow
    peer_name: str
    create_index: int
    modify_index: int


class AgentServiceRow(_Service, frozen=True, kw_only=True):
    """A service as ``/v1/agent/services`` shows it."""

    meta: dict[str, str]
    datacenter: str
    proxy: ProxyRow | UnsetType = UNSET
    connect: ConnectRow | UnsetType = UNSET
    content_hash: str = ""


class HealthRow(TypedDict):
    """One entry of ``/v1/health/service/:name``."""

    Node: NodeRow
    Service: ServiceRow
    Checks: list[Check]


class CheckDefinitionRow(Wire, frozen=True):
    """A check's definition, with all the fields of Consul's Go client."""

    http: str = ""
    header: dict[str, list[str]] | None = None
    method: str = ""
    body: str = ""
    tls_server_name: str = ""
    tls_skip_verify: bool = False
    tcp: str = ""
    udp: str = ""
    grpc: str = ""
    grpc_use_tls: bool = False
    os_service: str = field(default="", name="OSService")
    interval: str = "0s"
    timeout: str = "0s"
    deregister_critical_service_after: str = "0s"


class AgentHealthCheckRow(ResponseBody, frozen=True, kw_only=True):
    """A check in ``/v1/agent/health/service/…``: its result without its definition, as in Consul."""

    node: str
    check_id: str
    name: str
    status: str
    notes: str
    output: str
    service_id: str
    service_name: str
    service_tags: tuple[str, ...] | None
    type: str
    exposed_port: int
    definition: CheckDefinitionRow
    create_index: int
    modify_index: int


class AgentHealthRow(TypedDict):
    """One entry of ``/v1/agent/health/service/…``."""

    AggregatedStatus: AggregatedStatus
    Service: AgentServiceRow | None
    Checks: list[AgentHealthCheckRow] | None


class CatalogServiceRow(CatalogService, frozen=True, kw_only=True):
    """One entry of ``/v1/catalog/service/:name``."""

    tagged_addresses: dict[str, str] | None  # type: ignore[assignment]
    node_meta: dict[str, str] | None  # type: ignore[assignment]
    service_tagged_addresses: dict[str, Any] | UnsetType = UNSET  # type: ignore[assignment]
    service_proxy: ProxyRow  # type: ignore[assignment]
    service_locality: dict[str, str] | UnsetType = UNSET  # type: ignore[assignment]
    service_socket_path: str = ""


class NodeServices(TypedDict):
    """``/v1/catalog/node/:node``: services by id."""

    Node: NodeRow
    Services: dict[str, ServiceRow]


class NodeServiceList(TypedDict):
    """``/v1/catalog/node-services/:node``."""

    Node: NodeRow | None
    Services: list[ServiceRow] | None


class TargetGroup(TypedDict):
    """Prometheus' ``http_sd`` form of an instance."""

    targets: list[str]
    labels: dict[str, str]
