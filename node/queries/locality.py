"""The distance between two locations: same node, same zone, same region, or elsewhere. Pure.

Consul orders by round-trip times that its gossip measures (network coordinates). Lictor has no gossip: the order
comes from a node's ``zone`` in cluster.toml (or ``zone`` and ``region`` in its metadata), and from the ``Locality``
of a service's registration, which takes precedence.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from raftstate.model.catalog import InstanceHealth, Node

SAME_NODE, SAME_ZONE, SAME_REGION, ELSEWHERE = range(4)


class Location(NamedTuple):
    """A node with its zone and region. An empty value is unknown, and matches nothing."""

    node: str
    zone: str = ""
    region: str = ""


def location_of(node: str, meta: Mapping[str, str], locality: Mapping[str, str] | None = None) -> Location:
    """Return the location of a node, or of a service on it that has its own locality."""
    own = locality or {}
    zone = own.get("Zone") or own.get("zone") or meta.get("zone", "")
    return Location(node, zone, own.get("Region") or own.get("region") or meta.get("region", ""))


def location_of_node(node: Node) -> Location:
    """Return a node's location."""
    return location_of(node.node, node.meta)


def location_of_instance(row: InstanceHealth) -> Location:
    """Return an instance's location."""
    return location_of(row.node.node, row.node.meta, row.service.locality)


def distance(here: Location, other: Location) -> int:
    """Return one of :data:`SAME_NODE`, :data:`SAME_ZONE`, :data:`SAME_REGION`, :data:`ELSEWHERE`."""
    if here.node == other.node:
        return SAME_NODE
    regions_differ = here.region and other.region and here.region != other.region
    if here.zone and here.zone == other.zone and not regions_differ:  # zone names may repeat across regions
        return SAME_ZONE
    return SAME_REGION if here.region and here.region == other.region else ELSEWHERE
