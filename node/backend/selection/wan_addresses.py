"""``translate_wan_addrs``: replaces the addresses of another datacenter's rows with their WAN addresses. Pure.

A row without a WAN address keeps its own. An instance without an address of its own uses its node's.
"""

from collections.abc import Callable, Mapping
from typing import Any

import msgspec
from msgspec.structs import replace

from raftstate.model.rows.catalog import CatalogNode, CatalogService, InstanceHealth, Node, ServiceInstance
from raftstate.model.values.address import is_ip

TRANSLATED_HEADER = "X-Consul-Translate-Addresses"
"""As in Consul, every response of an agent with the setting has it."""
_TAGS = ("wan", "wan_ipv4", "wan_ipv6")
"""The tagged addresses, by preference."""


def _node_address(tagged: Mapping[str, str], own: str) -> str:
    return next((tagged[tag] for tag in _TAGS if tagged.get(tag)), own)


def with_current_defaults(tagged: Mapping[str, Any], address: str, port: int) -> Mapping[str, Any]:
    """Return a service's tags, without those that an agent generated for an earlier address.

    An agent generates identical LAN and WAN tags, and a client that edits what it has read sends them back. Such a
    pair is kept only if it can be the second address of a dual-stack service.
    """
    tags = dict(tagged)
    for version in (4, 6):
        lan = f"lan_ipv{version}"
        wan = f"wan_ipv{version}"
        if not isinstance(tag := tagged.get(wan), Mapping) or tag != tagged.get(lan):
            continue
        if is_ip(address) and (":" in address) == (version == 6):
            tags[lan] = {"Address": address, "Port": port}
            tags[wan] = tags[lan]
        elif not is_ip(address) or tag.get("Port") not in (None, 0, port):
            del tags[lan], tags[wan]
    return tags


def _endpoint(tagged: Mapping[str, Any], address: str, port: int) -> tuple[str, int]:
    tagged = with_current_defaults(tagged, address, port)
    entries = [tagged[tag] for tag in _TAGS if isinstance(tagged.get(tag), Mapping)]
    wan_address = next((entry["Address"] for entry in entries if entry.get("Address")), address)
    return wan_address, (entries[0].get("Port") if entries else 0) or port


def translate_node(node: Node) -> Node:
    """Return a node with its WAN address."""
    return replace(node, address=_node_address(node.tagged_addresses, node.address))


def _service(row: ServiceInstance) -> ServiceInstance:
    address, port = _endpoint(row.tagged_addresses, row.address, row.port)
    return replace(row, address=address, port=port)


def translate_instance(row: InstanceHealth) -> InstanceHealth:
    """Return an instance with its own and its node's WAN address."""
    return replace(row, node=translate_node(row.node), service=_service(row.service))


def _catalog_service(row: CatalogService) -> CatalogService:
    address, port = _endpoint(row.service_tagged_addresses, row.service_address, row.service_port)
    node_address = _node_address(row.tagged_addresses, row.address)
    return replace(row, address=node_address, service_address=address, service_port=port)


def _catalog_node(value: Any) -> CatalogNode:
    row = msgspec.convert(value, CatalogNode)
    return CatalogNode(translate_node(row.node), {id: _service(service) for id, service in row.services.items()})


def _each(kind: type[Any], translate: Callable[[Any], Any]) -> Callable[[Any], Any]:
    return lambda rows: [translate(msgspec.convert(row, kind)) for row in rows]


_BY_QUERY = {
    "catalog.nodes": _each(Node, translate_node),
    "catalog.node": _catalog_node,
    "catalog.service": _each(CatalogService, _catalog_service),
    "catalog.connect": _each(CatalogService, _catalog_service),
    "health.service": _each(InstanceHealth, translate_instance),
    "health.ingress": _each(InstanceHealth, translate_instance),
    "health.connect": _each(InstanceHealth, translate_instance),
}


def translate_result(query: str, value: Any) -> Any:
    """Return a query's value with WAN addresses; unchanged if it is not a list of nodes or instances."""
    return value if value is None or query not in _BY_QUERY else _BY_QUERY[query](value)
