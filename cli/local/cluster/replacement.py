"""Decides which edited replicas of a local cluster keep running until it is their turn to be replaced. Pure."""

from collections import Counter
from collections.abc import Sequence

from cli.local.cluster.workloads import SERVICE, Workload


def replaceable_in_turn(running: Sequence[Workload], wanted: Sequence[Workload]) -> list[Workload]:
    """Return the running replicas that have been edited, and that can serve while their siblings are replaced.

    That excludes a service if one of its old replicas has a port that another workload needs, or loses its proxy.
    """
    successors = {item.name: item for item in wanted}
    replicas = Counter(item.service for item in wanted if item.role == SERVICE)
    edited = [
        item
        for item in running
        if item.role == SERVICE
        and replicas[item.service] > 1
        and item.name in successors
        and successors[item.name].service == item.service
        and successors[item.name] != item
    ]
    owners = {port: item.name for item in wanted for port in _fixed_ports(item)}
    in_the_way = {
        item.service for item in edited for port in _fixed_ports(item) if owners.get(port, item.name) != item.name
    }
    without_proxy = {item.service for item in edited if item.proxy and item.proxy not in successors}
    return [item for item in edited if item.service not in in_the_way | without_proxy]


def _fixed_ports(workload: Workload) -> set[int]:
    upstream_ports = (port for _, port in workload.upstream_ports())
    return {workload.port, *workload.ports.values(), workload.sidecar_port, *upstream_ports} - {0}
