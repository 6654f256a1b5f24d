"""Cluster peering: what a cluster stores about each peer, and the rows that it exports to them."""

import re
from collections.abc import Mapping
from typing import ClassVar

from raftstate.model.rows.link import SERVERS_MAX, is_server_address
from raftstate.model.rows.port_table import PortTable
from raftstate.model.values.clusters import is_link_name
from raftstate.model.wire import Row, Wire

ROUTING_FIELD = "ApplyResolverAndSplitter"
"""The field of an exported service that applies its resolver and splitter to the peers' calls."""
PENDING, ESTABLISHING, ACTIVE, FAILING, TERMINATED = "PENDING", "ESTABLISHING", "ACTIVE", "FAILING", "TERMINATED"
"""Consul's states. `FAILING` is never stored: it is reported for an active peering whose link is down."""
PEERING_PORT_KEY = "grpc_tls_port"
"""The key in the metadata of a server's ``consul`` service that holds its peering port, as in Consul."""
PEERINGS_MAX = 256
OLDER_RELEASE = "older-release"
"""Stands for the ID of a cluster that has servers which send none."""
INCARNATIONS_MAX = 16
NODE_CA_CHARS_MAX = 16 * 1024
META_PAIRS_MAX, META_KEY_CHARS_MAX, META_VALUE_CHARS_MAX = 64, 128, 512

_NAME = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,62}[a-z0-9])?")
_ID = re.compile(r"[0-9a-f-]{36}")
_TRUST_DOMAIN = re.compile(r"[A-Za-z0-9_.-]{1,255}")


class PeerDescription(Wire, frozen=True):
    """What one side of a peering tells the other about itself."""

    datacenter: str
    trust_domain: str
    """Identifies the cluster. It can change only with a new peering token."""
    node_ca: str
    """The CAs that sign its servers' certificates, in PEM format."""
    addresses: tuple[str, ...] = ()
    """The ``host:port`` addresses at which it accepts the link; empty for the side that dials."""
    dialable: bool = True
    """Whether its mesh gateways can be reached from outside."""


class Peering(Row, frozen=True):
    """A peering with another cluster."""

    name: str
    id: str
    state: str
    dials: bool = False
    """Whether this side used the token. Its servers open all connections, which carry requests in both directions."""
    meta: dict[str, str] = {}
    peer_id: str = ""
    """The ID of the peering in the other cluster."""
    remote: PeerDescription | None = None
    """None until a token has been used."""
    external_addresses: tuple[str, ...] = ()
    """The addresses that the peer dials instead of those of this cluster's servers."""
    secret_hash: str = ""
    """The SHA-256 of the secret in the latest token; empty once the token has been used and the link has come up."""
    secret_expires_at: int = 0
    """Seconds since the epoch."""
    secret_used: bool = False
    deleted_at: int = 0
    """Set in a tombstone: seconds since the epoch."""
    incarnations: tuple[str, ...] = ()
    """The cluster IDs that the peer has had, oldest first. The last one is followed."""
    copies: tuple[str, ...] = ()
    """The IDs of restored clusters that have been alive beside the peer. They are not followed."""

    field_levels: ClassVar[Mapping[str, int]] = {"incarnations": 3, "copies": 3}

    @property
    def is_established(self) -> bool:
        """Whether the peer is trusted, and may read and call the services that are exported to it."""
        return self.state in (ESTABLISHING, ACTIVE) and not self.deleted_at

    @property
    def trust_domain(self) -> str:
        """The peer's trust domain; empty until a token has been used."""
        return "" if self.remote is None else self.remote.trust_domain

    @property
    def datacenter(self) -> str:
        """The name of the peer's datacenter, which need not be unique."""
        return "" if self.remote is None else self.remote.datacenter

    @property
    def dialable(self) -> bool:
        """See `PeerDescription.dialable`."""
        return self.remote is None or self.remote.dialable


class ExportedTarget(Wire, frozen=True):
    """Instances that a peer's calls go to; see `raftstate.model.proxy.plan.Target`."""

    service: str
    subset: str = ""
    filter: str = ""
    only_passing: bool = False


class ExportedSplit(Wire, frozen=True):
    """A weighted share of a peer's calls. It goes to the first target that has a healthy instance."""

    weight: float
    targets: tuple[ExportedTarget, ...] = ()


class ExportedService(Wire, frozen=True):
    """A service that is exported to a peer, as that peer sees it."""

    name: str
    protocol: str = ""
    """From ``service-defaults`` or ``proxy-defaults``; empty if neither sets one."""
    tags: tuple[str, ...] = ()
    registered: bool = False
    """Whether it has instances."""
    splits: tuple[ExportedSplit, ...] = ()
    """Where its resolver and splitter send calls; empty if they do not apply to the peer."""
    port_protocols: tuple[tuple[str, str], ...] = ()
    """The named ports that have a protocol of their own, each with that protocol."""
    ports: PortTable = PortTable()


def peer_name_problem(name: str) -> str:
    """Return why a peer cannot have this name, or an empty string."""
    if _NAME.fullmatch(name):
        return ""
    return (
        f"{name[:80]!r} is not a valid peer name: use at most 64 lowercase letters, digits and dashes, starting and "
        "ending with a letter or digit"
    )


def is_peering_id(text: str) -> bool:
    """Whether a text has the form of a peering's ID."""
    return _ID.fullmatch(text) is not None


def addresses_problem(addresses: tuple[str, ...]) -> str:
    """Return why these are not valid server addresses, or an empty string."""
    if len(addresses) > SERVERS_MAX:
        return f"there are {len(addresses)} server addresses, but the limit is {SERVERS_MAX}"
    invalid = next((address for address in addresses if not is_server_address(address)), None)
    return "" if invalid is None else f"{invalid[:80]!r} is not a valid server address: use HOST:PORT"


def description_problem(description: PeerDescription) -> str:
    """Return why a peer's description is invalid, or an empty string."""
    if not is_link_name(description.datacenter):
        return f"{description.datacenter[:80]!r} is not a valid datacenter name"
    if not _TRUST_DOMAIN.fullmatch(description.trust_domain):
        return f"{description.trust_domain[:80]!r} is not a valid trust domain"
    if not (0 < len(description.node_ca) <= NODE_CA_CHARS_MAX and description.node_ca.isascii()):
        return f"the node CA must be PEM text of at most {NODE_CA_CHARS_MAX} characters"
    return addresses_problem(description.addresses)


def peering_problem(peering: Peering) -> str:
    """Return why a peering is invalid, or an empty string."""
    if len(peering.meta) > META_PAIRS_MAX:
        return f"Meta has {len(peering.meta)} pairs, but the limit is {META_PAIRS_MAX}"
    for key, value in peering.meta.items():
        if not 0 < len(key) <= META_KEY_CHARS_MAX or len(value) > META_VALUE_CHARS_MAX:
            return (
                f"Meta {key[:40]!r}: a key must have 1 to {META_KEY_CHARS_MAX} characters, and a value at most "
                f"{META_VALUE_CHARS_MAX}"
            )
    if not is_peering_id(peering.id) or (peering.peer_id and not is_peering_id(peering.peer_id)):
        return "the ID of a peering must be a UUID"
    if peering.state not in (PENDING, ESTABLISHING, ACTIVE, TERMINATED):
        return f"{peering.state[:40]!r} is not a state of a peering"
    if peering.remote is None and peering.state != PENDING:
        return f"a peering that is {peering.state} must describe its peer"
    return (
        peer_name_problem(peering.name)
        or addresses_problem(peering.external_addresses)
        or ("" if peering.remote is None else description_problem(peering.remote))
    )
