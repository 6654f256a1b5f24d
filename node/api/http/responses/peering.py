"""Response types for peerings, and for exported and imported services."""

from typing import TypedDict

from node.backend.protocol.peering_rpcs import PeerCopy, PeerLinkStatus, state_of
from node.multicluster.peering.token import certificates_of, server_name
from raftstate.model.rows.peering import Peering


class StreamStatus(TypedDict):
    """The state of a peering's link. The last four fields are Lictor extensions."""

    ImportedServices: list[str] | None
    ExportedServices: list[str] | None
    LastHeartbeat: str | None
    LastReceive: str | None
    LastSend: str | None
    RTTMs: float
    DownForMs: int
    LastError: str
    Copies: list[PeerCopy] | None


class RemoteInfo(TypedDict):
    """The other cluster. ``TrustDomain`` is a Lictor extension."""

    Partition: str
    Datacenter: str
    TrustDomain: str


class PeeringRow(TypedDict):
    """A peering. As in Consul, only the side that dials has the other side's addresses."""

    ID: str
    Name: str
    State: str
    Meta: dict[str, str] | None
    PeerID: str
    PeerCAPems: list[str] | None
    PeerServerName: str
    PeerServerAddresses: list[str] | None
    StreamStatus: StreamStatus
    Remote: RemoteInfo
    CreateIndex: int
    ModifyIndex: int


class ConsumersRow(TypedDict):
    """The consumers of an exported service."""

    Peers: list[str]


class ExportedServiceRow(TypedDict):
    """One entry of ``/v1/exported-services``."""

    Service: str
    Consumers: ConsumersRow


class ImportedServiceRow(TypedDict):
    """One entry of ``/v1/imported-services``."""

    Service: str
    SourcePeer: str


_NO_LINK = PeerLinkStatus(
    Up=False, RTTMs=0.0, DownForMs=0, LastError="", LastHeartbeat="", LastReceive="", LastSend="",
    ImportedServices=[], ExportedServices=[],
)  # fmt: skip


def peering_row(row: Peering, link: PeerLinkStatus | None) -> PeeringRow:
    """Return a peering as the API shows it, without the hash of its token's secret."""
    remote = row.remote
    status = link or _NO_LINK
    return {
        "ID": row.id,
        "Name": row.name,
        "State": state_of(row, link),
        "Meta": row.meta or None,
        "PeerID": row.peer_id,
        "PeerCAPems": list(certificates_of(remote)) if remote else None,
        "PeerServerName": server_name(remote) if remote else "",
        "PeerServerAddresses": list(remote.addresses) if remote and remote.addresses else None,
        "StreamStatus": {
            "ImportedServices": status["ImportedServices"] or None,
            "ExportedServices": status["ExportedServices"] or None,
            "LastHeartbeat": status["LastHeartbeat"] or None,
            "LastReceive": status["LastReceive"] or None,
            "LastSend": status["LastSend"] or None,
            "RTTMs": status["RTTMs"],
            "DownForMs": status["DownForMs"],
            "LastError": status["LastError"],
            "Copies": status.get("Copies") or None,
        },
        "Remote": {
            "Partition": "default" if remote else "",
            "Datacenter": row.datacenter,
            "TrustDomain": row.trust_domain,
        },
        "CreateIndex": row.create_index,
        "ModifyIndex": row.modify_index,
    }
