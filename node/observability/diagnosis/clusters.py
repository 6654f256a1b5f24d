"""The evidence about federated datacenters and peers, and their rows in ``/v1/mesh/status``."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from node.backend.protocol.operator_rpcs import FederationStatus, LinkStatus
from node.backend.protocol.peering_rpcs import PeerLinkStatus, state_of
from node.backend.protocol.replication_rpcs import PRIMARY, ReplicationStatus
from node.multicluster.federation.api import UP
from raftstate.model.rows.peering import Peering
from raftstate.model.wire import Wire

LOCAL = "local"


class DatacenterRow(Wire, frozen=True):
    """A datacenter, as seen from the local one."""

    name: str
    link: str
    """``up`` or ``down``; ``local`` for the local datacenter."""
    round_trip_ms: float | None = None
    down_for_ms: int = 0
    servers: int = 0
    reachable_servers: int = 0
    replication: str = ""
    """Its ``State`` in ``/v1/operator/federation``; empty if it is unknown."""
    primary: str = ""
    lag_ms: int | None = None
    """None in a primary, and if it is unknown."""


@dataclass(frozen=True)
class Datacenters:
    """One server's links, and the replication status of each datacenter that responded."""

    federation: FederationStatus
    replication: Mapping[str, ReplicationStatus] = field(default_factory=dict)
    fallback_errors: Mapping[str, str] = field(default_factory=dict)
    """See `ConsulFallback.errors`."""

    def rows(self) -> list[DatacenterRow]:
        """Return this datacenter and then the others; nothing if there are no links."""
        links = self.federation["Links"]
        return (
            [self._row(self.federation["Datacenter"], None), *(self._row(item["Datacenter"], item) for item in links)]
            if links
            else []
        )

    def sharing(self) -> list[str]:
        """Return the other datacenters that are known to have the same primary as this one."""
        own = self.federation["Datacenter"]
        if own not in self.replication:
            return []
        primary = self.replication[own]["PrimaryDatacenter"]
        names = {name for name, status in self.replication.items() if status["PrimaryDatacenter"] == primary}
        return sorted({primary, *names} - {own})

    def _row(self, name: str, link: LinkStatus | None) -> DatacenterRow:
        status = self.replication.get(name)
        servers = link["Servers"] if link else []
        return DatacenterRow(
            name,
            link["State"] if link else LOCAL,
            round_trip_ms=link["RTTMs"] if link and link["State"] == UP else None,
            down_for_ms=link["DownForMs"] if link else 0,
            servers=len(servers),
            reachable_servers=sum(server["State"] == UP for server in servers),
            replication=status["State"] if status else "",
            primary=status["PrimaryDatacenter"] if status else "",
            lag_ms=status["LagMs"] if status and status["State"] != PRIMARY else None,
        )


class PeeringSummary(Wire, frozen=True):
    """A peering, and the state of its link."""

    name: str
    state: str
    round_trip_ms: float | None = None
    down_for_ms: int = 0
    imported: tuple[str, ...] = ()
    exported: tuple[str, ...] = ()


@dataclass(frozen=True)
class Peerings:
    """The stored peerings, and one server's links by peering ID."""

    stored: Sequence[Peering] = ()
    links: Mapping[str, PeerLinkStatus] = field(default_factory=dict)
    trust_domain: str = ""
    """This cluster's own."""

    def rows(self) -> list[PeeringSummary]:
        """Return a summary of each peering."""
        return [_summary(row, self.links.get(row.id)) for row in self.stored]


def _summary(row: Peering, link: PeerLinkStatus | None) -> PeeringSummary:
    if link is None:
        return PeeringSummary(row.name, row.state)
    return PeeringSummary(
        row.name,
        state_of(row, link),
        link["RTTMs"] if link["Up"] else None,
        link["DownForMs"],
        tuple(link["ImportedServices"]),
        tuple(link["ExportedServices"]),
    )
