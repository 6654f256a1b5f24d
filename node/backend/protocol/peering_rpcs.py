"""The operator RPCs for peerings, available on any node. `Backend.peer` reads what a peer exports."""

from typing import NotRequired, TypedDict

from node.backend.interface import Reads
from node.backend.protocol.declarations import (
    SLOW_S,
    Callers,
    Need,
    OperatorRpc,
    Retry,
    Spec,
    call_operator,
)
from raftstate.acl import WRITE
from raftstate.model.rows.peering import FAILING, Peering

TOKEN_TTL_S = 24 * 3600.0
TOKEN_TTL_S_MAX = 30 * 24 * 3600.0
FAILING_AFTER_MS = 2000
PEERING_WRITE = Need("peering", WRITE)


class GeneratedToken(TypedDict):
    """``/v1/peering/token``."""

    PeeringToken: str
    ExpirationTime: str


class GenerateToken(OperatorRpc[GeneratedToken], frozen=True):
    """Create a pending peering, or replace the token of an existing one."""

    spec = Spec("peering.generate_token", Callers.DATACENTERS, PEERING_WRITE, Retry.IDEMPOTENT)
    name: str
    meta: dict[str, str] = {}
    external_addresses: tuple[str, ...] = ()
    ttl_s: float = TOKEN_TTL_S


class Establish(OperatorRpc[None], frozen=True):
    """Use another cluster's token."""

    spec = Spec("peering.establish", Callers.DATACENTERS, PEERING_WRITE, Retry.ONCE, timeout_s=SLOW_S)
    name: str
    token: str
    meta: dict[str, str] = {}


class RemovePeering(OperatorRpc[None], frozen=True):
    """Delete a peering, if it exists."""

    spec = Spec("peering.delete", Callers.DATACENTERS, PEERING_WRITE, Retry.IDEMPOTENT)
    name: str


class PeerCopy(TypedDict):
    """A running cluster that has the peer's identity, but is not followed."""

    ClusterID: str
    Server: str


class PeerLinkStatus(TypedDict):
    """One server's view of the link of an established peering. Times are in RFC 3339 format, or empty."""

    Up: bool
    RTTMs: float
    DownForMs: int
    LastError: str
    LastHeartbeat: str
    LastReceive: str
    LastSend: str
    ImportedServices: list[str]
    ExportedServices: list[str]
    Copies: NotRequired[list[PeerCopy]]
    IsCopy: NotRequired[bool]
    """Whether the peer regards this cluster as a copy."""


class GetPeerLinks(OperatorRpc[dict[str, PeerLinkStatus]], frozen=True):
    """Return the responding server's links, by the ID of their peering."""

    spec = Spec("peering.links", Callers.DATACENTERS, None, Retry.SAFE)


async def peer_links(backend: Reads) -> dict[str, PeerLinkStatus]:
    """Return the links as this node's server sees them, by the ID of their peering."""
    return await call_operator(backend, GetPeerLinks())


def state_of(row: Peering, link: PeerLinkStatus | None) -> str:
    """Return a peering's state for users. A link that has been down only briefly does not count as failing."""
    is_down = link is not None and not link["Up"] and link["DownForMs"] >= FAILING_AFTER_MS
    return FAILING if row.is_established and is_down else row.state
