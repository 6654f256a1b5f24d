"""Links: what a cluster stores about each of the datacenters that it is federated with."""

import re

from raftstate.model.values.clusters import is_link_name
from raftstate.model.wire import Row, Wire

LINKS_MAX = 256
SERVERS_MAX = 32
NODE_CA_CHARS_MAX = 32 * 1024

_CLUSTER_ID = re.compile(r"[A-Za-z0-9-]{1,64}")
_SERVER_NAME = re.compile(r"[A-Za-z0-9_.-]{1,200}")
_ADDRESS = re.compile(r"(?:[A-Za-z0-9_.-]{1,253}|\[[0-9A-Fa-f:.]{2,45}\]):([0-9]{1,5})")


class LinkServer(Wire, frozen=True):
    """A server of the other cluster: the name in its certificate, and ``host:port`` of its RPC port on the WAN."""

    name: str
    address: str


class Link(Row, frozen=True):
    """Another cluster, as that cluster describes itself."""

    name: str
    cluster_id: str
    """Distinguishes two clusters that use the same name."""
    servers: tuple[LinkServer, ...] = ()
    node_ca: str = ""
    """The CAs that sign its servers' certificates, in PEM format."""
    acl_enabled: bool = False
    acl_default_policy: str = "deny"
    default_intention_policy: str = "deny"
    generation: int = 0
    """Incremented by each removal and each later join, so that all datacenters agree on which came last."""
    removed: bool = False
    """Marks a tombstone, which keeps other datacenters from reintroducing a removed one."""
    dialable: bool = True
    """False if it cannot be reached from outside, and so opens the connections for both directions itself."""

    @property
    def key(self) -> str:
        """The row's key. Datacenter names are case-insensitive."""
        return self.name.lower()


def is_server_address(text: str) -> bool:
    """Whether a text has the form ``host:port``."""
    address = _ADDRESS.fullmatch(text)
    return address is not None and 0 < int(address[1]) < 65536


def link_problem(link: Link) -> str:
    """Return why a link is invalid, or an empty string."""
    if not is_link_name(link.name):
        return (
            f"the datacenter name {link.name[:80]!r} must be at most 64 letters, digits, dashes, dots or underscores"
        )
    if not _CLUSTER_ID.fullmatch(link.cluster_id):
        return f"datacenter {link.name} has an invalid cluster ID"
    if len(link.servers) > SERVERS_MAX or len(link.node_ca) > NODE_CA_CHARS_MAX or not 0 <= link.generation < 2**62:
        return f"the description of datacenter {link.name} is too large"
    if not {link.acl_default_policy, link.default_intention_policy} <= {"allow", "deny"}:
        return f"the default policies of datacenter {link.name} must be allow or deny"
    for server in link.servers:
        if not (_SERVER_NAME.fullmatch(server.name) and is_server_address(server.address)):
            return f"datacenter {link.name} has an invalid server: {server.name[:80]!r} at {server.address[:80]!r}"
    return ""
