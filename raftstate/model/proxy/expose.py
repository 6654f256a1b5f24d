"""Paths that a sidecar serves without mTLS, for health checks and monitoring: Consul's ``Expose``."""

from raftstate.model.wire import Wire

PATHS_MAX = 32
CONNECTIONS_MAX = 256
"""The maximum number of open connections on a port with exposed paths, whose clients are unauthenticated.

Further connections are closed.
"""
IDLE_S = 60.0
"""The idle timeout of connections on such a port."""


class ExposedPath(Wire, frozen=True):
    """An application path that anyone may request, on a separate port."""

    path: str = ""
    """Matched without the query string."""
    listener_port: int = 0
    local_path_port: int = 0
    """The app's port."""
    protocol: str = "http"
    """``http`` or ``http2``."""
    parsed_from_check: bool = False
    """Must be False. It exists because Consul's clients send it with every path."""


class Expose(Wire, frozen=True):
    """What a sidecar exposes."""

    checks: bool = False
    """Whether the sidecar runs the service's health checks in the agent's place."""
    paths: tuple[ExposedPath, ...] = ()

    def problem(self) -> str:
        """Return a validation error, or an empty string."""
        if len(self.paths) > PATHS_MAX:
            return f"there are more than {PATHS_MAX} Paths"
        ports: dict[int, tuple[int, str]] = {}
        for number, path in enumerate(self.paths):
            at, protocol = f"Paths[{number}]", path.protocol.lower() or "http"
            if not path.path.startswith("/") or "?" in path.path:
                return f"{at}.Path {path.path[:80]!r} must begin with '/' and have no query string"
            for field, port in (("ListenerPort", path.listener_port), ("LocalPathPort", path.local_path_port)):
                if not 0 < port < 65536:
                    return f"{at}.{field} {port} is not a valid port"
            if path.parsed_from_check:
                return f"{at}.ParsedFromCheck is reserved for paths that the agent derives from checks: remove it"
            if protocol not in ("http", "http2"):
                return f"{at}.Protocol {path.protocol[:40]!r} must be http or http2"
            target = path.local_path_port, protocol
            if ports.setdefault(path.listener_port, target) != target:
                return (
                    f"{at}: ListenerPort {path.listener_port} is already used with another LocalPathPort or Protocol"
                )
        return ""
