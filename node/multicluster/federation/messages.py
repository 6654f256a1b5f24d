"""The RPC methods of links, and the bodies of their requests and responses."""

from typing import Annotated

import msgspec

from raftstate.model.rows.link import Link
from raftstate.model.rows.replication import Primary

PING = "link.ping"
UPDATE = "link.update"
REMOVED = "datacenter-removed"
"""The reason with which a datacenter rejects one that was removed from its federation."""
SAME_CLUSTER = "same-cluster"
"""The reason with which a server rejects a join by another server of its own cluster."""

RETURN_ERROR_CHARS_MAX = 300


def peer_name(server: str, datacenter: str) -> str:
    """Return the name of another datacenter's server, as in ``members -wan``."""
    return f"{server}.{datacenter}"


class _Body(msgspec.Struct, frozen=True, array_like=True):
    pass


class Pong(_Body, frozen=True):
    """The response to `PING`."""

    cluster_id: str
    is_leader: bool
    known_leader: bool
    version: Annotated[str, msgspec.Meta(pattern=r"^[\w.+-]{0,64}\Z")] = ""
    """The server's Lictor version."""
    return_error: Annotated[str, msgspec.Meta(max_length=RETURN_ERROR_CHARS_MAX)] = ""
    """If the server cannot connect to the caller's datacenter: why not."""


class Membership(_Body, frozen=True):
    """The federation according to one datacenter: its own description, and its links including tombstones."""

    own: Link
    links: tuple[Link, ...] = ()
    reachable: tuple[str, ...] = ()
    """The keys of the links that are up, whose servers are therefore current."""


class LinkJoin(_Body, frozen=True):
    """A request to join a federation. ``proof`` covers ``offer``, which is an encoded `JoinOffer`."""

    token: bytes
    offer: bytes
    proof: bytes
    signature: bytes = b""
    """Of `signed_part`, with the TLS certificate in the server's Consul configuration."""

    @property
    def signed_part(self) -> bytes:
        """``proof`` also covers the certificate that the accepting server has presented."""
        return b"datacenter\0" + self.proof


class JoinSide(_Body, frozen=True):
    """One of the two datacenters in a join, and the primary that it follows. It is also the response to a join."""

    membership: Membership
    primary: Primary
    shares_acls: bool = False
    """Its ``federation.share_acls``."""


class JoinChoices(_Body, frozen=True):
    """An operator's decisions for a join; see `node.multicluster.federation.rejoin`."""

    readmit: bool = False
    primary: str = ""


class JoinOffer(_Body, frozen=True):
    """The joining datacenter. It has ``choices`` if an operator asked for this join, which may undo a removal."""

    side: JoinSide
    choices: JoinChoices | None = None
