"""The distance between two locations: same node, same zone, same region, or elsewhere. Pure.

Consul orders by round-trip times that its gossip measures (network coordinates). Lictor has no gossip: the order
comes from a node's ``zone`` in cluster.toml (or ``zone`` and ``region`` in its metadata), and from the ``Locality``
of a service's registration, which takes precedence.
"""

from collections.abc import Mapping
from typing import NamedTuple

from raftstate.model.rows.catalog import InstanceHealth, Node

SAME_NODE, SAME_ZONE, SAME_REGION, ELSEWHERE = range(4)


class Location(NamedTuple):
    """A node with its zone and region. An empty value is unknown, and matches nothing."""

    node: str
    zone: str = ""
    region: str = ""


def location_of(node: str, meta: Mapping[str, str], locality: Mapping[str, str] | None = None) -> Location:
    """Return the location of a node, or of a service on it that has its own locality."""
    service_locality = locality or {}
    zone = service_locality.get("Zone") or service_locality.get("zone") or meta.get("zone", "")
    return Location(
        node, zone, service_locality.get("Region") or service_locality.get("region") or meta.get("region", "")
    )


def location_of_node(node: Node) -> Location:
    """Return a node's location."""
    return location_of(node.node, node.meta)


def location_of_instance(row: InstanceHealth) -> Location:
    """Return an instance's location."""
    return location_of(row.node.node, row.node.meta, row.service.locality)


def distance(origin: Location, other: Location) -> int:
    """Return one of :data:`SAME_NODE`, :data:`SAME_ZONE`, :data:`SAME_REGION`, :data:`ELSEWHERE`."""
    if origin.node == other.node:
        return SAME_NODE
    regions_differ = origin.region and other.region and origin.region != other.region
    if origin.zone and origin.zone == other.zone and not regions_differ:  # zone names may repeat across regions
        return SAME_ZONE
    return SAME_REGION if origin.region and origin.region == other.region else ELSEWHERE
