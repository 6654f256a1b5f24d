"""Catalog rows: nodes, service instances and health checks, as Consul's API shows them."""

from __future__ import annotations

from typing import Any

from raftstate.model.clean import Address, Host, Name
from raftstate.model.wire import Row, Wire

PASSING, WARNING, CRITICAL = "passing", "warning", "critical"
STATUSES = (PASSING, WARNING, CRITICAL)
TOKEN_CHECK_SUFFIX = ":acl-token"  # noqa: S105 - no secret
"""Ends the id of the check that a sidecar has while its ACL token is rejected."""
ENVOY_NOTE = "Envoy"
"""The notes of the stream check of a sidecar that is an Envoy."""
SERF_HEALTH = "serfHealth"
"""Consul's name of the node liveness check; every registered agent node has one."""
NODE_WARNING = "_node_warning:"
"""Begins the ids of checks by which a node warns its operators. They do not count for the health of its services."""
KIND_TYPICAL, KIND_CONNECT_PROXY = "", "connect-proxy"
KIND_API_GATEWAY, KIND_INGRESS_GATEWAY = "api-gateway", "ingress-gateway"
GATEWAYS = (KIND_API_GATEWAY, KIND_INGRESS_GATEWAY)
"""Kinds of instances at which calls come in from outside of the mesh."""
KIND_TERMINATING_GATEWAY = "terminating-gateway"
"""The kind of those that lead calls out."""
ALL_GATEWAYS = (*GATEWAYS, KIND_TERMINATING_GATEWAY)
SIDECAR_SUFFIX = "-sidecar-proxy"
"""Ends the id and the name of a sidecar that has none of its own."""


class Node(Row, frozen=True):
    """A host that runs an agent (or one registered from outside through the catalog API)."""

    node: str
    address: str
    id: str = ""
    datacenter: str = "dc1"
    tagged_addresses: dict[str, str] = {}
    meta: dict[str, str] = {}


class Weights(Wire, frozen=True):
    """Relative share of traffic of an instance while passing and while warning."""

    passing: int = 1
    warning: int = 1


class Upstream(Wire, frozen=True):
    """One upstream of a sidecar: a local listener that leads to a service elsewhere."""

    destination_name: Name = ""
    """The service to reach; empty when it is to be found by ``destination_port`` (Lictor's NAME:PORT form)."""
    destination_type: str = ""
    """``service`` or ``prepared_query``; empty for a service, if a registration through the catalog says nothing."""
    local_bind_address: Host = ""
    """Empty for 127.0.0.1: clients compare a registration with what they sent."""
    local_bind_port: int = 0
    upstream_name: str = ""
    """The name of the environment variables (``backend`` -> ``BACKEND_ADDR``); defaults to destination_name."""
    destination_port: int = 0
    config: dict[str, Any] = {}

    @property
    def label(self) -> str:
        """What the sidecar calls it."""
        return self.upstream_name or self.destination_name

    @property
    def bind_address(self) -> str:
        """The address of the local listener."""
        return self.local_bind_address or "127.0.0.1"


class ServiceProxy(Wire, frozen=True):
    """What a connect-proxy instance stands in front of, and what it dials."""

    destination_service_name: Name = ""
    destination_service_id: Name = ""
    local_service_address: Host = ""
    local_service_port: int = 0
    mode: str = ""
    config: dict[str, Any] = {}
    upstreams: tuple[Upstream, ...] = ()


class ServiceInstance(Row, frozen=True):
    """One registered instance of a service on one node. Key: (node, id)."""

    node: str
    id: str
    service: str
    """The service's name."""
    kind: str = KIND_TYPICAL
    tags: tuple[Name, ...] = ()
    address: Address = ""
    port: int = 0
    meta: dict[str, str] = {}
    weights: Weights = Weights()
    enable_tag_override: bool = False
    tagged_addresses: dict[str, Any] = {}
    proxy: ServiceProxy | None = None
    connect_native: bool = False
    locality: dict[str, str] = {}


def serves_gateway(service: ServiceInstance, instance_kind: str, instance_name: str) -> bool:
    """Whether ``service`` is what a gateway's process registers beside the gateway. ``instance_kind`` and
    ``instance_name`` are those of the instance with the id ``service.proxy.destination_service_id``."""
    proxy = service.proxy
    return (
        proxy is not None
        and service.kind == KIND_CONNECT_PROXY
        and instance_kind in ALL_GATEWAYS
        and instance_name == proxy.destination_service_name
        and service.service == instance_name + SIDECAR_SUFFIX
        and service.id == proxy.destination_service_id + SIDECAR_SUFFIX
    )


class Check(Row, frozen=True):
    """A health check's latest result. Key: (node, check_id); ``service_id`` is empty for a node check."""

    node: str
    check_id: str
    name: str = ""
    status: str = CRITICAL
    notes: str = ""
    output: str = ""
    service_id: str = ""
    service_name: str = ""
    service_tags: tuple[str, ...] = ()
    type: str = ""
    interval: str = ""
    timeout: str = ""
    exposed_port: int = 0
    definition: dict[str, Any] = {}


class CatalogService(Row, frozen=True):
    """An instance with its node in one flat row, as ``/v1/catalog/service/:name`` shows it."""

    id: str
    """The node's id."""
    node: str
    address: str
    """The node's address."""
    datacenter: str
    tagged_addresses: dict[str, str]
    node_meta: dict[str, str]
    service_id: str
    service_name: str
    service_kind: str
    service_address: str
    service_tagged_addresses: dict[str, Any]
    service_tags: tuple[str, ...]
    service_meta: dict[str, str]
    service_port: int
    service_weights: Weights
    service_enable_tag_override: bool
    service_proxy: ServiceProxy | None = None
    service_connect: dict[str, Any] = {}
    service_locality: dict[str, str] = {}


_NATIVE = {"Native": True}


def flat(node: Node, row: ServiceInstance) -> CatalogService:
    """Return an instance with its node in one row."""
    return CatalogService(
        id=node.id,
        node=node.node,
        address=node.address,
        datacenter=node.datacenter,
        tagged_addresses=node.tagged_addresses,
        node_meta=node.meta,
        service_id=row.id,
        service_name=row.service,
        service_kind=row.kind,
        service_address=row.address,
        service_tagged_addresses=row.tagged_addresses,
        service_tags=row.tags,
        service_meta=row.meta,
        service_port=row.port,
        service_weights=row.weights,
        service_enable_tag_override=row.enable_tag_override,
        service_proxy=row.proxy,
        service_connect=_NATIVE if row.connect_native else {},
        service_locality=row.locality,
        create_index=row.create_index,
        modify_index=row.modify_index,
    )


class InstanceHealth(Wire, frozen=True):
    """An instance with its node and all checks that decide its health (its own and the node's)."""

    node: Node
    service: ServiceInstance
    checks: tuple[Check, ...] = ()

    def status(self) -> str:
        """Return the worst status among the checks; passing when there are none."""
        worst = 0
        for check in self.checks:
            if check.status == CRITICAL:
                return CRITICAL
            if check.status == WARNING:
                worst = 1
        return WARNING if worst else PASSING

    def dial_address(self) -> str:
        """Return the host part to dial: the instance's own address, else its node's."""
        return self.service.address or self.node.address


class CatalogNode(Wire, frozen=True):
    """A node and all instances on it by id, as ``/v1/catalog/node/:node`` shows it."""

    node: Node
    services: dict[str, ServiceInstance]
