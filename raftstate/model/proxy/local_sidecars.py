"""The sidecars that are registered with an agent, as it lists them for a shared proxy."""

from raftstate.model.rows.catalog import Upstream
from raftstate.model.values.address import LOOPBACK, host_port
from raftstate.model.wire import Wire

LOCAL_SIDECARS_PATH = "/v1/agent/connect/sidecars"
SHARED_NOTE = "Shared proxy"
"""The notes of the stream check of a sidecar that a shared proxy runs."""
START_ERROR_PATH = "/v1/agent/connect/start-error"
CANNOT_START, LACKS_TOKEN = "the shared proxy cannot start it", "the shared proxy has no valid ACL token for it"
PORT_CONFLICT = "which registered it first"
"""These three appear in the health checks of a sidecar that is down."""


class LocalSidecar(Wire, frozen=True):
    """A sidecar that ``lictor connect -sidecar-for`` can run."""

    instance: str
    service: str
    declared: bool
    """Whether it was registered by something other than its own process."""
    namespaced: bool
    """Whether it last ran with ``-transparent``, ``-container`` or ``-netns``."""
    pid: str
    """The process that holds its configuration stream; empty if there is none."""


class StartError(Wire, frozen=True):
    """Why a shared proxy cannot start a sidecar."""

    error: str = ""


class PortClaim(Wire, frozen=True):
    """A local port in a sidecar's registration."""

    address: str
    """Empty for a mesh listener at the default address."""
    port: int
    instance: str
    service: str
    upstream: str = ""
    """The service that it reaches; empty for the mesh listener."""
    destination: tuple[str, ...] = ()
    """What else selects the upstream's endpoints: its type, datacenter, peer and port."""
    is_job: bool = False
    """Whether the app runs only while its sidecar does, so that it makes no calls while the port is closed."""

    @classmethod
    def for_upstream(cls, upstream: Upstream, instance: str, service: str, *, is_job: bool = False) -> PortClaim:
        """Return the claim of an upstream's local listener."""
        destination = (
            upstream.destination_type or "service",
            upstream.datacenter,
            upstream.destination_peer,
            upstream.destination_port_name or str(upstream.destination_port),
        )
        name = upstream.destination_name or upstream.label
        return cls(upstream.bind_address, upstream.local_bind_port, instance, service, name, destination, is_job)

    @property
    def key(self) -> str:
        """The address and port. A mesh listener keeps its key when its sidecar fills in the address."""
        return host_port(self._host, self.port) if self.upstream else str(self.port)

    @property
    def _host(self) -> str:
        return LOOPBACK if self.address == "localhost" else self.address

    @property
    def conflict(self) -> str:
        """The error for another sidecar that wants this port."""
        use = f"upstream {self.upstream}" if self.upstream else "mesh listener"
        return f"port {self.port} belongs to the {use} of {self.instance or 'another instance'}, {PORT_CONFLICT}"

    def overlaps(self, other: PortClaim) -> bool:
        """Whether only one of the two can listen."""
        hosts = {self._host, other._host}
        is_default = "" in hosts and not (self.upstream or other.upstream)
        return self.port == other.port and (len(hosts) == 1 or is_default or bool(hosts & {"0.0.0.0", "::"}))

    def excludes(self, other: PortClaim) -> bool:
        """Whether ``other`` would send this app's calls to another upstream, or send them with another identity."""
        if self.is_job and other.is_job:
            return False
        differs = (self.service, self.upstream) != (other.service, other.upstream)
        return bool(self.upstream and other.upstream) and differs and self.overlaps(other)

    def stands_in_for(self, other: PortClaim) -> bool:
        """Whether this listener serves the calls of ``other``: from the same service, to the same destination."""
        same_calls = (self.service, self.upstream, self.destination) == (
            other.service,
            other.upstream,
            other.destination,
        )
        return bool(self.upstream) and self.key == other.key and same_calls
