"""Response types for the agent's own state, cluster members and network coordinates."""

from typing import NotRequired, TypedDict

from node.api.http.responses.common import Empty
from raftstate.model.wire import Wire

DIMENSIONS = 8


UNKNOWN = 0
ALIVE = 1
FAILED = 4
"""The values of a member's status."""


class MemberRow(Wire, frozen=True, kw_only=True):
    """A node with an agent."""

    name: str
    addr: str
    port: int
    tags: dict[str, str]
    status: int
    protocol_min: int = 1
    protocol_max: int = 5
    protocol_cur: int = 2
    delegate_min: int = 2
    delegate_max: int = 5
    delegate_cur: int = 4


class Coordinate(Wire, frozen=True):
    """A network coordinate. Distances are round-trip times in seconds."""

    vec: tuple[float, ...] = (0,) * DIMENSIONS
    error: float = 1.5
    adjustment: float = 0
    height: float = 0.00001


class NodeCoord(TypedDict):
    """A node's coordinate."""

    Node: str
    Segment: str
    Coord: Coordinate


class DatacenterCoords(TypedDict):
    """The servers' coordinates in one datacenter."""

    Datacenter: str
    AreaID: str
    Coordinates: list[NodeCoord]


class AgentConfig(TypedDict):
    """The part of an agent's configuration that is shown."""

    Datacenter: str
    PrimaryDatacenter: str
    NodeName: str
    NodeID: str
    Revision: str
    Server: bool
    Version: str
    BuildDate: str


class LoggingConfig(TypedDict):
    """The agent's log settings."""

    LogLevel: str


class TelemetryConfig(TypedDict):
    """The agent's metrics settings."""

    MetricsPrefix: str
    """Always ``consul``. Collectors such as Netdata find the metrics by it."""


class AgentDebugConfig(TypedDict):
    """Further details of the agent's configuration."""

    Datacenter: str
    NodeName: str
    ServerMode: bool
    ConnectEnabled: bool
    EnableDebug: bool
    """Always false: there are no Go profiles for ``consul debug`` to capture."""
    DefaultIntentionPolicy: str
    LictorVersion: str
    HTTPPort: int
    ACLsEnabled: bool
    DNSPort: int
    DNSAddrs: list[str]
    DNSDomain: str
    DNSAltDomain: str
    DNSRecursors: list[str]
    DataDir: str
    GRPCPort: int
    GRPCTLSPort: int
    """-1 if xDS is not served over TLS."""
    AdvertiseAddrLAN: str
    Logging: LoggingConfig
    Telemetry: TelemetryConfig
    SerfAdvertiseAddrLAN: str
    """The address at which other nodes join this one. Clients pass it to ``/v1/agent/join``."""
    SerfPortLAN: int
    """The join port; 0 if there is none."""
    OpenFilesMax: int
    CertificateError: str
    """Set if the node's certificate is for another datacenter."""


class XdsPorts(TypedDict):
    """The xDS ports."""

    Plaintext: int
    TLS: int


class XdsRow(TypedDict):
    """The agent's xDS support."""

    SupportedProxies: dict[str, list[str]]
    Port: int
    Ports: XdsPorts
    VerifyIncoming: NotRequired[bool]
    """Set if the TLS port requires a client certificate (Lictor extension)."""


class AgentSelf(TypedDict):
    """``/v1/agent/self``."""

    Config: AgentConfig
    DebugConfig: AgentDebugConfig
    Coord: Coordinate
    Member: MemberRow
    Stats: dict[str, dict[str, str]]
    Meta: dict[str, str]
    xDS: XdsRow


class HostMemory(TypedDict):
    """The process's memory, in bytes."""

    rssMax: int


class HostName(TypedDict):
    """The host's name."""

    hostname: str


class HostDisk(TypedDict):
    """The file system of the data directory. Sizes are in bytes."""

    path: str
    total: int
    free: int
    used: int
    usedPercent: float


class AgentHost(TypedDict):
    """``/v1/agent/host``."""

    Memory: HostMemory
    CPU: list[Empty]
    Host: HostName
    Disk: HostDisk
    CollectionTime: int
    """Unix time, in nanoseconds."""
    Errors: None


class AgentVersion(TypedDict):
    """``/v1/agent/version``."""

    SHA: str
    BuildDate: str
    HumanVersion: str
    FIPS: str
    Lictor: str


class GaugeRow(TypedDict):
    """A gauge."""

    Name: str
    Value: float
    Labels: dict[str, str]


class SampleRow(TypedDict):
    """A counter or a timing."""

    Name: str
    Count: int
    Rate: float
    Sum: float
    Min: float
    Max: float
    Mean: float
    Stddev: float
    Labels: dict[str, str]


class AgentMetrics(TypedDict):
    """``/v1/agent/metrics``."""

    Timestamp: str
    Gauges: list[GaugeRow]
    Points: list[Empty]
    Counters: list[SampleRow]
    Samples: list[SampleRow]
