"""The nodes that a chaos run acts on: one local cluster, or several federated datacenters."""

from collections.abc import Iterable

from cli.local.cluster.datacenters import Datacenters
from cli.local.cluster.layout import Layout
from cli.local.cluster.supervisor import Supervisor


class Topology:
    """The clusters in a directory, by datacenter. A single cluster has the empty name, which means "local"."""

    def __init__(self, layout: Layout) -> None:
        self.federation = Datacenters(layout) if layout.datacenters else None
        self.clusters = self.federation.supervisors if self.federation else {"": Supervisor(layout)}

    @property
    def servers(self) -> list[str]:
        """Return the servers of all datacenters, as `qualified` names them."""
        return [node for name, cluster in self.clusters.items() for node in qualified(cluster.servers, name)]

    @property
    def addresses(self) -> dict[str, str]:
        """Return the HTTP address of every node, as `qualified` names it."""
        return {
            label: cluster.http_addr(node)
            for name, cluster in self.clusters.items()
            for node, label in zip(cluster.names, qualified(cluster.names, name), strict=True)
        }

    def cut_links(self, datacenter: str) -> None:
        """Drop all traffic between a datacenter and the others. Its nodes still reach each other."""
        assert self.federation is not None
        self.federation.partition(self.federation.find_all([datacenter]))

    def heal(self) -> None:
        """Undo every partition."""
        for cluster in self.clusters.values():
            cluster.heal()


def qualified(nodes: Iterable[str], datacenter: str) -> list[str]:
    """Return node names as ``NODE.DATACENTER``, or unchanged in a single cluster."""
    return [f"{node}.{datacenter}" if datacenter else node for node in nodes]
