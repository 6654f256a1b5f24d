"""The faults of a chaos run that hit a whole host: its agent, sidecars, gateways and apps."""

from cli.local.cluster.hosts import Host, require_enforceable, wait_for_proxies
from cli.local.cluster.mesh import Mesh
from cli.local.cluster.processes import PAUSED
from cli.local.cluster.supervisor import Supervisor

PARTITION_HOST = "partition-host"
HOST_FAULTS = ("kill-host", "pause-host", PARTITION_HOST)


def hosts_of(cluster: Supervisor) -> list[str]:
    """Return the nodes that these faults can hit: those with workloads, if there are any."""
    return sorted({workload.node for workload in cluster.layout.workloads}) or cluster.names


def silenced(cluster: Supervisor, kind: str, node: str) -> list[str]:
    """Return the instances that make no calls during a fault."""
    return [] if kind == PARTITION_HOST else [workload.name for workload in Host(cluster, node).workloads]


def inject(cluster: Supervisor, kind: str, node: str) -> None:
    """Begin a fault. Raises UserFacingError."""
    if kind == PARTITION_HOST:
        require_enforceable([cluster])
        cluster.partition([node], hosts=True)
        wait_for_proxies([cluster])
    else:
        Host(cluster, node).fail(kind.removesuffix("-host"))


def undo(cluster: Supervisor, kind: str, node: str) -> None:
    """End a fault, and wait until the host's instances are healthy. Raises UserFacingError."""
    host = Host(cluster, node)
    if kind == PARTITION_HOST:
        cluster.heal()
        wait_for_proxies([cluster])
    elif kind == "pause-host":
        for name in (node, *host.processes(PAUSED)):
            cluster.resume(name)
    else:
        cluster.wait_ready(cluster.start([node]), lambda text: None)
        Mesh(cluster, lambda text: None).start(host.workloads)
