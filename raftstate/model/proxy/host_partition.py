"""A simulated partition of hosts, for local clusters only (``fault_injection = true``).

Each agent tells its proxies which nodes are on the other side. A proxy then passes no data on its connections to the
instances on those nodes, and opens no new ones. Every connection has a caller, so that stops both directions.
"""

from collections.abc import Collection

from raftstate.model.proxy.sidecar import Endpoint
from raftstate.model.wire import Wire

HOST_PARTITION_PATH = "/v1/operator/debug/host-partition"


class HostPartition(Wire, frozen=True):
    """The nodes on the other side. One in another datacenter is named ``NODE.DATACENTER``."""

    peers: tuple[str, ...] = ()


class PartitionedProxy(Wire, frozen=True):
    """How one of an agent's proxies takes part in a partition."""

    instance: str
    pid: int
    """0 if it is unknown."""
    problem: str
    """Why it cannot enforce a partition; empty if it can."""
    is_current: bool
    """Whether it has confirmed the agent's latest partition."""


def is_cut_off(endpoint: Endpoint, peers: Collection[str]) -> bool:
    """Whether an instance is on one of these nodes."""
    return (f"{endpoint.node}.{endpoint.cluster}" if endpoint.cluster else endpoint.node) in peers
