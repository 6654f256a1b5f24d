"""The situations for which a code can have a special remedy."""

from enum import StrEnum
from typing import NamedTuple


class Case(StrEnum):
    """A key of `Code.cases`. One that stands for a reported reason code has that code as its value."""

    USUAL = ""

    # Where the subject runs
    LOCAL = "local"
    REMOTE = "remote"
    PEER = "peer"
    EXTERNAL = "external"
    KUBERNETES = "kubernetes"
    ACCOUNT = "account"
    NOMAD = "nomad"
    ENVOY = "envoy"
    SHARED = "shared"
    NETNS = "netns"
    NAT = "nat"
    DIALER = "dialer"
    NO_UNIT = "no-unit"
    MASKED = "masked"

    # What the subject is
    AGENT = "agent"
    RUNNING = "running"
    REGISTRATION = "registration"
    NODE = "node"
    PROXY = "proxy"
    FILE = "file"
    DISK = "disk"
    CERTIFICATE = "certificate"
    ACL_TOKEN = "acl-token"  # noqa: S105 - no secret
    DNS_FORWARDING = "dns-forwarding"
    VAULT = "vault"
    HOSTNAME = "hostname"
    ADDRESS = "address"
    PORT = "port"
    SUBSET = "subset"
    UNNAMED = "unnamed"
    UNKNOWN = "unknown"

    # Why an instance or its sidecar is down
    UNREGISTERED = "unregistered"
    STARTING = "starting"
    HUNG = "hung"
    PORT_TAKEN = "port-taken"
    START_FAILED = "start-failed"
    NO_TOKEN = "no-token"  # noqa: S105 - a reason code
    SILENT = "silent"
    LOCAL_SILENT = "local-silent"
    OLD_RELEASE = "old-release"
    DIALED = "dialed"
    OTHER_PORT = "other-port"

    # Which intention denies the calls
    EXACT = "exact"
    OVERRULED = "overruled"
    INSTANCE = "instance"
    PERMISSIONS = "permissions"
    DENY_PERMISSION = "deny-permission"
    KEEP_PATH = "keep-path"
    KEEP_AND_PERMIT = "keep-and-permit"
    AMBIGUOUS_PATH = "ambiguous-path"
    PORTS = "ports"
    AT_PORT = "at-port"
    FROM_PEER = "from-peer"
    TO_PEER = "to-peer"
    TO_DATACENTER = "to-datacenter"

    # Why calls fail
    ABORTED = "aborted"
    BLACKHOLE = "blackhole"
    APP_DOWN = "app-down"
    NO_INSTANCE = "no-instance"
    DIALED_INSTANCE = "dialed-instance"
    UNHEALTHY = "unhealthy"
    REFUSED = "refused"
    NO_KEYS = "no-keys"
    PATH = "path"
    REMOTE_PATH = "remote-path"
    PROTOCOL = "protocol"
    BAD_REQUEST = "bad-request"
    OTHER = "other"
    REGISTERED = "registered"

    # What a node reports about itself
    ELECTING = "electing"
    EXITED = "exited"
    DAMAGED = "damaged"
    NO_DATA = "no-data"
    NO_DESCRIPTORS = "no-descriptors"
    SET_UP = "set-up"
    MOVED = "moved"

    # Why a gateway drops connections
    PROXY_PROTOCOL = "proxy-protocol"
    UNKNOWN_SNI = "unknown-sni"
    TOO_MANY_CONNECTIONS = "too-many-connections"
    TOO_MANY_HANDSHAKES = "too-many-handshakes"

    # Why a transparent sidecar blocks connections
    MESH_ONLY = "mesh-only"
    LOCAL_HOST = "local-host"
    UNREADABLE = "unreadable"
    UNKNOWN_ADDRESS = "unknown-address"
    NO_UPSTREAM = "no-upstream"

    # What has happened to an entry or a link
    DELETED = "deleted"
    REPLICATED = "replicated"
    NO_LINK = "no-link"
    OTHER_CLUSTER = "other-cluster"
    REPORTED = "reported"

    @classmethod
    def of(cls, reason: str) -> Case:
        """Return the case for a reported reason code. Most have no special remedy."""
        try:
            return cls(reason)
        except ValueError:
            return cls.USUAL


class Remedy(NamedTuple):
    """A case, with the values that its template needs."""

    case: Case = Case.USUAL
    name: str | None = None
    """The destination, without its cluster."""
    peer: str | None = None
    arguments: tuple[str, ...] | None = None
    """Of ``lictor intentions create``."""
    remote_name: str | None = None
    place: str | None = None
    id: str | None = None
    dialed: str | None = None
    registered: int | None = None
    """An instance, the address that its sidecar dials, and the port that it has registered."""

    def values(self) -> dict[str, object]:
        """Return the values that are set, by placeholder."""
        return {name: value for name, value in self._asdict().items() if name != "case" and value is not None}
