"""The RPC methods between peers, and the bodies of their requests and responses."""

import hashlib
from typing import Annotated

import msgspec

from node.backend.protocol.wire import encode
from raftstate.model.rows.peering import PeerDescription

# All that a peer's connection serves. `QUERY` and `WATCH` respond with a `node.backend.protocol.wire.QueryReply`.
HEARTBEAT = "peering.heartbeat"
QUERY = "peering.query"
WATCH = "peering.watch"

REPORTS = "peering.reports"
"""Between the servers of one cluster: returns the `LinkReport` of each link that the server has a connection for.

If the request is `ALL_LINKS`, it also returns those that are down.
"""
ALL_LINKS = b"all"

Short = Annotated[str, msgspec.Meta(max_length=64)]
Incarnation = Annotated[str, msgspec.Meta(pattern=r"^[A-Za-z0-9-]{0,64}\Z")]
"""The sender's cluster ID; see `node.multicluster.peering.incarnations`."""


class _Body(msgspec.Struct, frozen=True, array_like=True):
    pass


class Exchange(_Body, frozen=True):
    """Uses a token: the dialing side sends its secret and describes itself. The response is `Accepted`."""

    id: Short
    """The ID of the peering in the cluster that generated the token."""
    secret: Short
    dialer_id: Short
    dialer: PeerDescription
    incarnation: Incarnation = ""


class Accepted(PeerDescription, frozen=True):
    """The response to an `Exchange`: the cluster that generated the token."""

    incarnation: Incarnation = ""


class Heartbeat(_Body, frozen=True):
    """Sent once a second in each direction."""

    stored: Short
    """The `fingerprint` of the receiver's description, as the sender has stored it."""
    terminated: bool = False
    """Acknowledges that the receiver has deleted the peering."""
    incarnation: Incarnation = ""


class HeartbeatReply(_Body, frozen=True):
    """The response to a `Heartbeat`."""

    is_leader: bool
    known_leader: bool
    description: PeerDescription | None = None
    """The responder's description, unless the sender has stored the current one."""
    deleted: bool = False
    incarnation: Incarnation = ""
    is_copy: bool = False
    """Whether the responder regards the heartbeat's sender as a copy."""
    is_upgraded: bool = False
    """Whether all servers of the responder's cluster send their `Incarnation`."""
    ancestors: tuple[Incarnation, ...] = ()
    """The clusters that the responder's was recovered from."""


class PeerRequest(_Body, frozen=True):
    """A request for one of `raftstate.state.peer_queries.PEER_QUERIES`. It never carries an ACL token."""

    query: Short
    params: dict[str, str] = {}
    mode: Short = "stale"
    relay_to: Short = ""
    """Between the servers of one cluster: the ID of the peering over which to send it."""


class LinkReport(_Body, frozen=True):
    """A server's view of a link. Times are in seconds since the epoch."""

    rtt_s: float = 0.0
    heartbeat_at: float = 0.0
    received_at: float = 0.0
    sent_at: float = 0.0
    acknowledged: str = ""
    """The latest `Heartbeat.stored` from the peer."""
    is_up: bool = True
    sightings: dict[str, tuple[str, float]] = {}
    """By incarnation of the peer: the server that responded last, and how many seconds ago."""
    ancestors: dict[str, tuple[str, ...]] = {}
    """By incarnation of the peer: its `HeartbeatReply.ancestors`."""


def fingerprint(description: PeerDescription | None) -> str:
    """Return a hash of a description."""
    return hashlib.sha256(encode(description)).hexdigest()


def printable(text: object) -> str:
    """Return a peer's message in a form that is safe for logs and terminals."""
    return "".join(char if char.isprintable() else "?" for char in str(text)[:400])
