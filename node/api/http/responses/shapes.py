"""Converts catalog rows to Consul's response format.

Consul returns ``null`` for some empty fields and omits others. Clients that compare rows depend on this.
"""

from typing import Any

from msgspec import UNSET
from msgspec.structs import replace

from node.api.http.responses.catalog import (  # fmt: skip
    AgentHealthCheckRow,
    AgentServiceRow,
    CatalogServiceRow,
    CheckDefinitionRow,
    ConnectRow,
    ExposeRow,
    HealthRow,
    NodeRow,
    ProxyRow,
    ServiceRow,
    UpstreamRow,
)
from node.backend.selection.external_checks import CAPABILITIES_META
from node.version import CONSUL_VERSION
from raftstate.model.rows.catalog import (
    VERSION_META,
    CatalogService,
    Check,
    InstanceHealth,
    Node,
    ServiceInstance,
    ServiceProxy,
    is_maintenance,
)
from raftstate.model.rows.mesh_gateway import MeshGatewayConfig
from raftstate.model.wire import from_fields_of

_NO_MODE = MeshGatewayConfig()
_EMPTY_FIELDS: dict[str, Any] = {"mesh_gateway": _NO_MODE, "expose": ExposeRow()}
_NO_PROXY = ProxyRow(mode="", **_EMPTY_FIELDS)
"""What Consul returns for services that are not proxies."""
_NATIVE = ConnectRow(native=True)
_NOT_NATIVE = ConnectRow()


def _node_meta(meta: dict[str, str]) -> dict[str, str] | None:
    """Return a node's metadata without the agent's internal keys. As in Consul, an agent has ``consul-version``."""
    visible = meta.copy()
    visible.pop(CAPABILITIES_META, None)
    if visible.pop(VERSION_META, None) is not None:
        visible["consul-version"] = CONSUL_VERSION
    return visible or None


def node_shape(node: Node) -> NodeRow:
    """A node as the health and catalog endpoints show it."""
    return NodeRow(
        id=node.id,
        node=node.node,
        address=node.address,
        datacenter=node.datacenter,
        tagged_addresses=node.tagged_addresses or None,
        meta=_node_meta(node.meta),
        create_index=node.create_index,
        modify_index=node.modify_index,
    )


def proxy_shape(proxy: ServiceProxy) -> ProxyRow:
    """The Proxy part of a service."""
    upstreams = tuple(
        [
            from_fields_of(
                UpstreamRow,
                item,
                mesh_gateway=_NO_MODE,
                destination_port=item.destination_port_name or item.destination_port,
            )
            for item in proxy.upstreams
        ]
    )
    return from_fields_of(ProxyRow, proxy, upstreams=upstreams, **_EMPTY_FIELDS)


def service_shape(row: ServiceInstance) -> ServiceRow:
    """A service as ``/v1/health/service`` and ``/v1/catalog/node`` show it."""
    return ServiceRow(
        id=row.id,
        service=row.service,
        tags=row.tags,
        address=row.address,
        meta=row.meta or None,
        port=row.port,
        weights=row.weights,
        enable_tag_override=row.enable_tag_override,
        proxy=proxy_shape(row.proxy) if row.proxy is not None else _NO_PROXY,
        connect=_NATIVE if row.connect_native else _NOT_NATIVE,
        peer_name="",
        create_index=row.create_index,
        modify_index=row.modify_index,
        tagged_addresses=row.tagged_addresses,
        kind=row.kind,
        locality=row.locality,
        ports=row.ports,
    )


def check_row(row: Check) -> Check:
    """Return a check as the health endpoints show it."""
    return replace(row, type="maintenance") if not row.type and is_maintenance(row) else row


def agent_health_check_row(row: Check) -> AgentHealthCheckRow:
    """Return a check as ``/v1/agent/health/service/…`` shows it."""
    cleared = {"type": "", "exposed_port": 0, "create_index": 0, "modify_index": 0}
    tags = row.service_tags or None
    return from_fields_of(AgentHealthCheckRow, row, service_tags=tags, definition=CheckDefinitionRow(), **cleared)


def health_shape(row: InstanceHealth) -> HealthRow:
    """One entry of ``/v1/health/service/:name``."""
    return {
        "Node": node_shape(row.node),
        "Service": service_shape(row.service),
        "Checks": list(map(check_row, row.checks)),
    }


def peer_health_shape(peer: str, row: InstanceHealth) -> HealthRow:
    """Like `health_shape`, for an instance that ``peer`` exports; an empty name means a local one."""
    shape = health_shape(row)
    shape["Service"] = replace(shape["Service"], peer_name=peer)
    return shape


def catalog_service_shape(row: CatalogService) -> CatalogServiceRow:
    """One entry of ``/v1/catalog/service/:name``."""
    return from_fields_of(
        CatalogServiceRow,
        row,
        tagged_addresses=row.tagged_addresses or None,
        node_meta=_node_meta(row.node_meta),
        service_tagged_addresses=row.service_tagged_addresses or UNSET,
        service_proxy=proxy_shape(row.service_proxy) if row.service_proxy is not None else _NO_PROXY,
        service_locality=row.service_locality or UNSET,
    )


def agent_service_shape(row: ServiceInstance, datacenter: str) -> AgentServiceRow:
    """A service as ``/v1/agent/services`` shows it: without indexes or unset optional fields."""
    unset_proxy = _NO_PROXY if row.kind else UNSET  # Consul's CLI recognizes a gateway by this field
    proxy = proxy_shape(row.proxy) if row.proxy is not None else unset_proxy
    connect = _NATIVE if row.connect_native else UNSET
    return from_fields_of(AgentServiceRow, row, datacenter=datacenter, proxy=proxy, connect=connect)
