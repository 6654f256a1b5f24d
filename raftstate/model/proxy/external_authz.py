"""The settings of external authorization, in the form that sidecars receive."""

from raftstate.model.rows.intention import DENY, WILDCARD, Intention
from raftstate.model.values.address import host_port
from raftstate.model.wire import Wire

TIMEOUT_S = 1.0
STATUS_ON_ERROR = 403
"""Both defaults are Consul's."""
CALLER_HEADER = "x-caller-spiffe-id"
"""Identifies the caller to an HTTP server, whose own sidecar would replace ``X-Forwarded-Client-Cert``."""


class ExternalAuthz(Wire, frozen=True):
    """A server that authorizes each inbound request, with Envoy's ``ext_authz`` protocol.

    A *pattern* is an RE2 expression that matches a whole header name, in any case.
    """

    entry: tuple[str, str]
    """The kind and name of the configuration entry."""
    service: str = ""
    """The server, if it is a mesh service."""
    address: str = ""
    port: int = 0
    """With ``address``: the server, if it listens on loopback next to the app."""
    grpc: bool = False
    timeout_s: float = TIMEOUT_S
    status_on_error: int = STATUS_ON_ERROR
    added_headers: tuple[tuple[str, str], ...] = ()
    """Headers or gRPC metadata that each check request has."""
    authority: str = ""
    """For gRPC. All other fields are for HTTP."""
    path_prefix: str = ""
    request_headers: tuple[str, ...] = ()
    """Patterns of the caller's headers that the server receives."""
    upstream_headers: tuple[str, ...] = ()
    """Patterns of the server's headers that are set on an allowed request."""
    appended_headers: tuple[str, ...] = ()
    """Patterns of the server's headers that are added to an allowed request."""
    success_headers: tuple[str, ...] = ()
    """Patterns of the server's headers that are added to the app's response."""
    denial_headers: tuple[str, ...] = ()
    """Patterns of the server's headers that a denied caller receives; empty for all."""
    identity_headers: tuple[str, ...] = ()
    """The folded names of the headers that only the server may set."""

    @property
    def server(self) -> str:
        """The server's name in messages."""
        return self.service or host_port(self.address, self.port)

    @property
    def protocol(self) -> str:
        """The server's protocol."""
        return "grpc" if self.grpc else "http"

    @property
    def upstream(self) -> str:
        """The name of the upstream for the server."""
        return f"{self.protocol} authorization by {self.server}"

    @property
    def description(self) -> str:
        """Names the server and the entry."""
        kind, name = self.entry
        return f"external authorization by {self.server} (EnvoyExtensions in {kind} {name})"


def denial_of_all(service: str) -> Intention:
    """Return the only intention for a proxy that cannot enforce the service's external authorization."""
    return Intention(WILDCARD, service, id="external-authorization-unsupported", action=DENY)
