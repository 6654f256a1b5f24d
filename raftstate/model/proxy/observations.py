"""What a proxy and its agent observe about the proxy's own operation, for ``lictor status``.

A *call* is an HTTP request or a TCP connection.
"""

from collections.abc import Iterable

import msgspec
from msgspec import UNSET, UnsetType

from raftstate.model.proxy.jobs import FAILING_JOBS_MAX, JobStatus
from raftstate.model.proxy.rejected_callers import RejectedCaller, merged_rejections
from raftstate.model.rows.ports import PORTS_MAX
from raftstate.model.values.endpoints import endpoint_of, first_segment
from raftstate.model.wire import Wire

INGRESS, OUTBOUND, INBOUND = "ingress", "outbound", "inbound"
"""Where a call failed: at a gateway's listener, at a sidecar's upstream, or on arrival from the mesh."""
HANDSHAKE, CONNECTION = "handshake", "connection"
"""The values of `FailureStreak.origin` for failures that involve no HTTP request."""
ABANDONED = "abandoned"
"""The reason code of a request or TCP connection that its client ended before any response."""
ABANDONED_MIN_S = 0.1
"""A client that closes its side sooner has not given up: some half-close right after sending a request."""
CLOSED_EARLY = "closed-early"
"""The reason code of a TCP connection that the destination closed or reset before any response."""
INTERRUPTED = "interrupted"
"""The reason code of a response that the destination aborted."""
UNFINISHED = "unfinished"
"""The reason code of a call whose client waited for more data and left, which is also how streams end."""
RELAYED_CLIENT_ERROR = "relayed-client-error"
"""The reason code of a 4xx response on a connection without a declared protocol, whose requests are not compared."""
SOMETIMES_NORMAL = frozenset({CLOSED_EARLY, INTERRUPTED, UNFINISHED, RELAYED_CLIENT_ERROR})
"""Some applications always behave like this, so a proxy reports such a streak only if it is unusual."""
STALLED = "stalled"
"""The reason code of a second during which a call kept waiting for a response that used to be prompt."""
NO_REQUEST_SENT = "no-request"
"""The origin of `STALLED` if the caller has connected to an HTTP upstream, but has never sent anything to it."""
APP_CLIENT_ERROR = "app-client-error"
"""The reason code of a 4xx response, or a gRPC client error, from the application."""
APP_REGRESSION = "app-regression"
"""The reason code of such a client error if the same requests used to succeed."""
QUEUED = "queued"
"""The reason code of a second during which a request kept waiting for a connection, because of ``MaxConnections``."""
UNKNOWN_MESH_NAME, UNKNOWN_NAME, LOOKUP_FAILED = "unknown-mesh-name", "unknown-name", "lookup-failed"
"""The reason codes of an app's lookup that got NXDOMAIN inside or outside the mesh's domains, or another error."""
EGRESS_FAILED = "egress-failed"
"""The reason code of a connection that leaves the mesh and was not established."""
UDP_DROPPED = "udp-dropped"
"""The reason code of a datagram that nothing received. The sample is the flag that lets it pass, if there is one."""
NO_DNS_TOKEN, DNS_TOKEN_DENIED = "no-dns-token", "dns-token-denied"
"""The reason codes of a lookup at an agent whose answer ACLs hide, without and with a DNS token."""
TARGETS_MAX, TARGET_CHARS = 16, 300
"""How many failing names and addresses one proxy or agent reports, and how long each may be."""
ERROR_CHARS = 200
REGRESSION_S = 900.0
"""For how long after a configuration change newly failing requests are attributed to that change."""
REQUESTS_MAX = 8
"""The maximum number of failing requests that one streak lists."""
STREAKS_MAX = 64
"""The maximum number of failure streaks that one proxy reports."""
CLOSED_PORTS_MAX = 64
"""The maximum number of closed ports that one proxy reports."""
DIALED_PORTS_MAX = 64
FILES_MAX = 200
"""The maximum number of certificate files that one proxy reports."""


class FailureStreak(Wire, frozen=True):
    """Calls that keep failing at one proxy for one reason."""

    reason: str
    """``server-error``, ``abandoned``, or the reason code of a local reply or a failed handshake or connection."""
    origin: str = ""
    """What produced the failure: the access log's ``origin`` field, or ``handshake`` or ``connection``."""
    status: int = 0
    """The HTTP status; 0 if there was none."""
    direction: str = ""
    listener: str = ""
    """The name of the gateway's listener or the sidecar's upstream; empty for inbound calls."""
    source: str = ""
    destination: str = ""
    """Empty if the call was not routed."""
    count: int = 0
    attempts: int = 0
    """All calls to the same listener, or from the same source, since the streak began."""
    since: float = 0.0
    last: float = 0.0
    """The times of the first and the last failure, in seconds since the epoch."""
    sample: str = ""
    """The last failure: its method, host and path, and the error."""
    entry: tuple[str, ...] = ()
    """The kind and name of the entry that causes the failures, if the proxy knows it."""
    succeeded_before: bool = False
    """Whether a proxy rejects, or gets no response to, calls that used to succeed."""
    requests: tuple[tuple[str, str], ...] = ()
    """The method and path of the last failure at each endpoint. Empty if they are not known."""
    port: str | UnsetType = UNSET
    """The named port, if known; a caller omits the default."""
    is_unusual: bool | UnsetType = UNSET
    """Whether the failures follow too many successes to be chance."""
    refusal_kind: str | UnsetType = UNSET
    """The `raftstate.model.proxy.traffic.RefusalKind` of the last failure, as in ``RefusalCause.kind``."""
    peer_cause: str | UnsetType = UNSET
    """The `raftstate.model.proxy.traffic.PeerCause` of the last failure, as in ``RefusalCause.peer_cause``."""

    @property
    def key(self) -> tuple[object, ...]:
        """The key by which streaks from several processes are merged."""
        place = (self.direction, self.listener, self.source, self.destination, self.port)
        return self.reason, self.status, *place, self.entry, self.succeeded_before

    @property
    def rate(self) -> float:
        """The failures per second since the streak began."""
        return self.count / max(self.last - self.since, 1.0)

    @property
    def is_regression(self) -> bool:
        """Whether these calls used to succeed."""
        return self.succeeded_before or self.reason == APP_REGRESSION or bool(self.entry)

    def merge(self, other: FailureStreak) -> FailureStreak:
        """Merge this streak with the matching streak from another process."""
        return msgspec.structs.replace(
            self if self.last >= other.last else other,
            count=self.count + other.count,
            attempts=self.attempts + other.attempts,
            since=min(self.since, other.since),
            is_unusual=self.is_unusual or other.is_unusual,
            requests=representative_requests(self.requests + other.requests),
        )


def representative_requests(requests: tuple[tuple[str, str], ...]) -> tuple[tuple[str, str], ...]:
    """Return one request for each endpoint. If they are too many, cover as many first path segments as possible."""
    distinct = tuple({(method, endpoint_of(path)): (method, path) for method, path in requests}.values())
    if len(distinct) <= REQUESTS_MAX:
        return distinct
    by_segment = {first_segment(item[1]): item for item in distinct}
    return tuple(dict.fromkeys((*by_segment.values(), *distinct)))[:REQUESTS_MAX]


class CertificateFile(Wire, frozen=True):
    """A certificate that a gateway reads from its host's disk."""

    path: str
    names: tuple[str, ...] = ()
    expires: float = 0.0
    """Seconds since the epoch; 0 if it is not loaded."""
    error: str = ""
    """Why it is not loaded."""


class ClosedPort(Wire, frozen=True):
    """A port that a proxy recently closed, because its listener or upstream was moved or removed."""

    listener: str
    port: int
    new_port: int = 0
    """0 if the listener was removed."""
    had_traffic: bool = False
    """Whether the port had steady traffic until it was closed."""
    new_port_used: bool = False
    """Whether a client has since connected to the new port and sent data."""
    is_past: bool = False
    """Whether it was closed so long ago that its clients, which cannot be observed, may have gone."""


class ClusterRelay(Wire, frozen=True):
    """A linked cluster, as a mesh gateway sees it."""

    cluster: str
    gateways: int = 0
    healthy_gateways: int = 0
    behind_nat: bool = msgspec.field(default=False, name="BehindNAT")
    control_connections: int = 0
    connections: int = 0
    """The connections that are being relayed to it."""
    problem: str = ""
    """Why calls cannot pass between this gateway and the cluster's gateways."""


class RelayState(Wire, frozen=True):
    """What a mesh gateway is relaying."""

    connections: int = 0
    """In both directions. A connection between two Lictor proxies carries many calls."""
    clusters: tuple[ClusterRelay, ...] = ()


class DialedPort(Wire, frozen=True):
    """A number that a transparent app has recently dialed, and that selects no declared port of the service."""

    service: str
    port: int
    refused: bool = False
    """If not, the call went to the service's only port, or to whatever listens at ``address``."""
    address: str = ""
    """The address of a directly dialed instance, if the app dialed that. Such a connection leaves the mesh."""
    host: str = ""
    """With ``address``: the name by which the app knows it, or the address again."""


class ProxyObservations(Wire, frozen=True, omit_defaults=True):
    """The observations that only the proxy's own process can make."""

    failures: tuple[FailureStreak, ...] = ()
    unbound: dict[str, str] = {}
    """By listener or upstream: why its port is not open."""
    files: tuple[CertificateFile, ...] = ()
    closed_ports: tuple[ClosedPort, ...] = ()
    resource_error: str = ""
    """The system's error, if the process cannot accept or open connections for lack of a resource."""
    open_files_max: int = 0
    """The process's open file limit, if that is the resource."""
    relay: RelayState | None = None
    """Only from a mesh gateway."""
    failing_targets: tuple[FailureStreak, ...] = ()
    """In transparent mode: the names that do not resolve, and the unreachable addresses outside the mesh."""
    address_error: str = ""
    """Why the mesh listener is not at the registered address."""
    dialed_ports: tuple[DialedPort, ...] = ()
    unprotected_ports: tuple[int, ...] = ()
    """The app's ports that the redirection rules omit."""
    failing_jobs: tuple[JobStatus, ...] = ()
    rejected_callers: tuple[RejectedCaller, ...] = ()


class UpstreamState(Wire, frozen=True):
    """An upstream or a gateway's listener, as the agent has configured it."""

    name: str
    service: str = ""
    """The destination, or the synthetic service of a listener; empty if it cannot be resolved."""
    error: str = ""
    on_demand: bool = False
    """The upstream exists because the app has recently called its service through the transparent proxy."""
    port: str | UnsetType = UNSET
    """The named port that it calls, unless that is the default one."""


ANY_SERVICE = "*"


class ConfigError(Wire, frozen=True):
    """A part of an Envoy's configuration that it has rejected, or that its agent cannot build."""

    text: str
    upstream: str = ""
    """The name of the upstream whose calls are affected, or `ANY_SERVICE`."""
    source: str = ""
    """The service whose incoming calls are affected, or `ANY_SERVICE`."""

    @property
    def affects_callers(self) -> bool:
        """Whether it may concern incoming calls."""
        return bool(self.source) or not self.upstream


class Dependencies(Wire, frozen=True):
    """The status of a proxy's dependencies, as the agent sees it. Also available for Envoy."""

    upstreams: tuple[UpstreamState, ...] = ()
    key_sets: dict[str, str] = {}
    """By JWT provider: why its keys are unavailable; empty if they are loaded."""
    stale_key_sets: dict[str, str] = {}
    """By JWT provider: why its cached keys cannot be refreshed."""
    unreadable: tuple[str, ...] = ()
    """In transparent mode: services that the app cannot call, because its sidecar's ACL token may not read them."""
    narrow_token: bool = False
    """In transparent mode: the token may read only services that its rules name, so probably not a new one."""
    local_only: bool = False
    """Always false. It is a published field of the API."""
    config_errors: tuple[ConfigError, ...] = ()
    default_port: str = ""
    """The name of its app's default port; empty if the app has no named ports."""
    app_port: int = 0
    """The number of its app's default port."""
    supports_authz: bool = False
    """Whether the sidecar and its agent are recent enough to enforce external authorization."""


def merged_observations(parts: Iterable[ProxyObservations]) -> ProxyObservations:
    """Merge the observations of several workers, or of one proxy's inbound and outbound sides.

    If there are too many streaks, those that clients cause are dropped first.
    """
    streaks: list[FailureStreak] = []
    targets: list[FailureStreak] = []
    unbound: dict[str, str] = {}
    files: dict[str, CertificateFile] = {}
    closed: list[ClosedPort] = []
    dialed: list[DialedPort] = []
    rejected: list[RejectedCaller] = []
    unprotected: set[int] = set()
    jobs: dict[str, JobStatus] = {}
    exhausted, relay, address_error = ProxyObservations(), None, ""
    for part in parts:
        exhausted = part if part.resource_error else exhausted
        relay, address_error = relay or part.relay, address_error or part.address_error
        closed += part.closed_ports
        rejected += part.rejected_callers
        dialed += part.dialed_ports
        unprotected.update(part.unprotected_ports)
        jobs |= {job.name: job for job in part.failing_jobs}
        unbound |= part.unbound
        files |= {file.path: file for file in part.files}
        streaks += part.failures
        targets += part.failing_targets
    by_urgency = sorted(files.values(), key=lambda file: file.expires)
    return ProxyObservations(
        merged_streaks(streaks, STREAKS_MAX),
        unbound,
        tuple(by_urgency[:FILES_MAX]),
        merged_closed_ports(closed),
        exhausted.resource_error[:ERROR_CHARS],
        exhausted.open_files_max,
        relay,
        merged_streaks(targets, TARGETS_MAX),
        address_error[:ERROR_CHARS],
        tuple(dict.fromkeys(dialed))[:DIALED_PORTS_MAX],
        tuple(sorted(unprotected)[:PORTS_MAX]),
        failing_jobs=tuple(jobs.values())[:FAILING_JOBS_MAX],
        rejected_callers=merged_rejections(rejected),
    )


def merged_streaks(streaks: Iterable[FailureStreak], limit: int | None = None) -> tuple[FailureStreak, ...]:
    """Merge the matching streaks of several processes, and return at most ``limit``, the most important first."""
    merged: dict[tuple[object, ...], FailureStreak] = {}
    for streak in streaks:
        key = streak.key
        merged[key] = streak.merge(merged[key]) if key in merged else streak
    return tuple(sorted(merged.values(), key=_streak_sort_key)[:limit])


def merged_closed_ports(reported: Iterable[ClosedPort]) -> tuple[ClosedPort, ...]:
    """Merge the closed ports of several workers or instances of one gateway."""
    found: dict[tuple[str, int], ClosedPort] = {}
    for item in reported:
        other = found.get((item.listener, item.port), item)
        found[item.listener, item.port] = msgspec.structs.replace(
            item,
            had_traffic=item.had_traffic or other.had_traffic,
            new_port_used=item.new_port_used or other.new_port_used,
            is_past=item.is_past or other.is_past,
        )
    return tuple(sorted(found.values(), key=lambda item: not item.had_traffic)[:CLOSED_PORTS_MAX])


def _streak_sort_key(failure: FailureStreak) -> tuple[bool, int]:
    """Return a sort key that puts the most frequent failures first, and those that clients cause last."""
    return 0 < failure.status < 500 and not failure.is_regression, -failure.count
