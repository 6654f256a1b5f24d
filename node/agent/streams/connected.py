"""What the agent knows about a sidecar while its configuration stream is open."""

import time
from collections.abc import Mapping
from enum import Enum, auto
from typing import override

import msgspec

from node.agent.proxy_config.feed import SidecarFeed
from node.config.definitions.services_and_checks import ServiceDefinition
from node.observability.traffic.breakdown_ledger import BreakdownWindow
from node.observability.traffic.route_traffic import RouteWindow
from raftstate.model.proxy.external import ExternalState
from raftstate.model.proxy.observations import ProxyObservations
from raftstate.model.proxy.permissive import PlaintextReport
from raftstate.model.proxy.request_limits import Demand
from raftstate.model.proxy.request_tests import MirrorCounts
from raftstate.model.proxy.sidecar_headers import ENVOY_PID
from raftstate.model.proxy.traffic import EjectedInstance
from raftstate.model.proxy.waits import WaitWindow
from raftstate.model.rows.intention import ENFORCE


class AppAccess(Enum):
    """Who can probe the address at which a sidecar dials its app."""

    NONE = auto()
    AGENT = auto()
    """It is in the agent's network namespace."""
    SIDECAR = auto()


class StreamOwner(msgspec.Struct, frozen=True):
    """The process that holds a sidecar's stream. It is named in the error when a second stream is rejected."""

    pid: str
    since: float
    """Unix time."""

    @property
    def is_envoy(self) -> bool:
        """Whether the process is an Envoy."""
        return self.pid == ENVOY_PID

    @override
    def __str__(self) -> str:
        timestamp = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(self.since))
        return f"pid {self.pid or 'unknown'}, since {timestamp}"


class ConnectedSidecar(msgspec.Struct):
    """A sidecar with an open stream."""

    id: str
    feed: SidecarFeed
    owner: StreamOwner
    instance: str
    service: str
    requested: ServiceDefinition
    """The registration as the sidecar sent it, without what it inherits from its instance."""
    acked_at: float
    """Loop time of the last acknowledgement."""
    app_access: AppAccess = AppAccess.NONE
    is_pid_visible: bool = False
    """Whether the agent saw a process with the owner's ID when the stream opened."""
    unresponsive: bool = False
    draining: bool = False
    """Whether the sidecar is shutting down and accepts no new calls."""
    left_at: float | None = None
    """Loop time at which it was deregistered."""
    reported_at: float = 0.0
    """Loop time of its last report of outbound calls."""
    called_at: float = 0.0
    """Likewise, of the last one with calls that it has made after its deregistration."""
    shared: bool = False
    """Whether it runs in a shared proxy, which never registers a sidecar that was deregistered."""
    config_error: str = ""
    """The sidecar's report of the configuration that it could not apply; empty if it applied everything."""
    note: str = ""
    """The notes of its stream check, which record how to restart it."""
    app_error: str = ""
    """Why the sidecar has no access to its app's network namespace."""
    mode: str = ENFORCE
    """The intention mode that the sidecar reports."""
    applied: int = 0
    """Version of the last configuration update that the sidecar has applied; 0 if not reported."""
    followed_at: float = 0.0
    """Loop time of the last acknowledgement that had a newer version, or the current one."""
    ejected: tuple[EjectedInstance, ...] = ()
    """Upstream instances that it has ejected."""
    demands: tuple[Demand, ...] = ()
    """Demand on shared rate limits since the last report to the leader."""
    external: tuple[ExternalState, ...] = ()
    """The state of the external services that it routes to."""
    mirrored: tuple[MirrorCounts, ...] = ()
    """Outcomes of its mirrored requests."""
    observations: ProxyObservations | None = None
    """None until its first report, and for Envoy."""
    plaintext: PlaintextReport | None = None
    """Its plaintext callers; None unless it has reported that it is permissive."""
    redirection: str = ""
    """The state of its redirection rules, as it has last reported it."""
    routes: RouteWindow = msgspec.field(default_factory=RouteWindow)
    """An ingress gateway's recent requests."""
    outbound: RouteWindow = msgspec.field(default_factory=RouteWindow)
    """Its recent requests by destination."""
    breakdown: BreakdownWindow = msgspec.field(default_factory=BreakdownWindow)
    waits: WaitWindow | None = None
    """None until its first report, and if it does not measure them."""
    waits_at: float = 0.0
    """Loop time of that report."""

    @property
    def yields_stream(self) -> bool:
        """Whether a new process may take over, while this one finishes its calls."""
        return self.draining or (self.feed.is_leaving and not self.owner.is_envoy)


ConnectedSidecars = Mapping[str, ConnectedSidecar]
"""By sidecar id."""


def for_instance(connected: ConnectedSidecars, instance: str) -> ConnectedSidecar | None:
    """Return the connected sidecar of an instance."""
    return next((item for item in connected.values() if item.instance == instance), None)
