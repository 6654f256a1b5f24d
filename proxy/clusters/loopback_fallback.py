"""Finds an app that is registered at its pod's address, but listens only on loopback because it expects a sidecar."""

from time import monotonic

from proxy.net.listening import bound_addresses
from raftstate.model.values.address import is_loopback

CACHE_S = 1.0


class LoopbackFallback:
    """Chooses where to connect to the app."""

    def __init__(self) -> None:
        self._found: dict[int, tuple[str, float]] = {}
        """By port: the loopback address or an empty string, and when that expires."""

    def host(self, registered: str, port: int) -> str:
        """Return the loopback address at which alone the app listens on a port, or else ``registered``."""
        found, expires = self._found.get(port, ("", 0.0))
        if expires <= monotonic():
            try:
                listeners = bound_addresses(port)
            except OSError:  # a sandbox may forbid netlink
                return registered
            if not listeners:  # an app that is starting must be found as soon as it listens
                return registered
            found = listeners[0] if all(map(is_loopback, listeners)) else ""
            self._found[port] = found, monotonic() + CACHE_S
        return found or registered
