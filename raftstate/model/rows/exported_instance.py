"""What a peer sees of an instance. Pure.

The exporting cluster removes what is private. The importing cluster does the same again and drops invalid rows,
because it cannot rely on the other side.
"""

from collections.abc import Iterable, Mapping
from typing import Any

from msgspec.structs import replace

from raftstate.model.rows.catalog import (
    CRITICAL,
    PENDING_DEFINITION,
    STATUSES,
    Check,
    InstanceHealth,
    ServiceProxy,
    Weights,
    is_pending,
)
from raftstate.model.rows.mesh_gateway import MeshGateway
from raftstate.model.rows.ports import ports_problem
from raftstate.model.rows.registration_limits import TAGS_BYTES_MAX, on_one_line
from raftstate.model.values.clean import bare_host

NAME_CHARS_MAX, ADDRESS_CHARS_MAX = 1024, 255
WEIGHT_MAX = 65535


def exported_instance(row: InstanceHealth) -> InstanceHealth:
    """Return an instance without its proxy's upstreams and settings, and its checks' definitions and output."""
    service, proxy = row.service, row.service.proxy
    if proxy is not None:
        protocol = proxy.config.get("protocol")
        config = {"protocol": protocol} if isinstance(protocol, str) else {}
        proxy = ServiceProxy(
            proxy.destination_service_name,
            proxy.destination_service_id,
            config=config,
            local_service_ports=proxy.local_service_ports,
        )
    service = replace(
        service,
        node=row.node.node,
        proxy=proxy,
        weights=Weights(_weight(service.weights.passing), _weight(service.weights.warning)),
        tagged_addresses=_tagged_addresses(service.tagged_addresses),
    )
    checks = tuple(
        Check(
            row.node.node,
            check.check_id,
            check.name,
            check.status if check.status in STATUSES else CRITICAL,
            service_id=check.service_id,
            service_name=check.service_name,
            service_tags=check.service_tags,
            type=check.type,
            definition=PENDING_DEFINITION if is_pending(check) else {},
        )
        for check in row.checks
    )
    return InstanceHealth(row.node, service, checks)


def _weight(weight: int) -> int:
    return min(max(weight, 0), WEIGHT_MAX)


def _tagged_addresses(tagged: Mapping[str, Any]) -> dict[str, Any]:
    rows = ((tag, item.get("Address", ""), item.get("Port", 0)) for tag, item in tagged.items() if type(item) is dict)
    return {
        tag: {"Address": address, "Port": port}
        for tag, address, port in rows
        if isinstance(address, str) and _is_host(address) and _is_port(port)
    }


def _is_host(text: str) -> bool:
    return len(text) <= ADDRESS_CHARS_MAX and text.isascii() and text.isprintable() and bare_host(text) == text


def _is_port(port: object) -> bool:
    return type(port) is int and 0 <= port <= 65535


def is_printable_name(text: str) -> bool:
    """Whether a peer's name for something is safe to store and to print."""
    return len(text) <= NAME_CHARS_MAX and text.isprintable()


def are_printable_tags(tags: Iterable[str]) -> bool:
    """Whether a peer's tags are safe to store and to print."""
    return all(len(tag) <= TAGS_BYTES_MAX and on_one_line(tag).isprintable() for tag in tags)


def is_valid_instance(row: InstanceHealth) -> bool:
    """Whether a peer's instance has usable addresses, and names that are safe to print."""
    node, service = row.node, row.service
    names = [node.node, node.id, node.datacenter, service.id, service.service, service.kind]
    names += [name for check in row.checks for name in (check.check_id, check.name, check.service_name)]
    if service.proxy is not None:
        names += [service.proxy.destination_service_name, service.proxy.destination_service_id]
    return (
        bool(node.node and service.id and service.service)
        and all(map(is_printable_name, names))
        and are_printable_tags(service.tags)
        and all(map(_is_host, (node.address, service.address, *node.tagged_addresses.values())))
        and _is_port(service.port)
        and not ports_problem(service.ports)
        and not (service.proxy is not None and ports_problem(service.proxy.local_service_ports))
    )


def is_valid_gateway(gateway: MeshGateway) -> bool:
    """Whether a peer's mesh gateway has a usable address, and names that are safe to print."""
    host, port = gateway.wan
    names = gateway.node, gateway.service, gateway.id
    return bool(host and port) and _is_host(host) and _is_port(port) and all(map(is_printable_name, names))
