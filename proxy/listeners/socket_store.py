"""Listening sockets that are handed from one process to the next, so that a restart refuses no connections."""

import hashlib
import socket
import time
from collections.abc import Callable, Mapping, Sequence
from ipaddress import ip_address
from urllib.parse import quote, unquote

from proxy.errors import PortUnavailable
from proxy.listeners.sockets import bind, share
from raftstate.model.values.address import is_ip

NAME_MAX = 200
"""Longest socket name; service managers accept up to 255 characters."""
CLOSE_WAIT_S = 2.0
"""How long the service manager may take to close a socket."""
WORKER_KIND = "worker"
"""Begins the kinds of the sockets that workers have bound. Only a reload passes them on: after a restart with other
options, they would occupy their ports."""
Keep = Callable[[str, socket.socket], None]


def stored_name(kind: str, name: str = "") -> str:
    """Return the name under which a socket is stored, in characters that a service manager accepts."""
    text = quote(f"{kind} {name}".strip(), safe=" /")
    return text if len(text) <= NAME_MAX else f"{kind} {hashlib.sha256(name.encode()).hexdigest()}"


def shared_names(name: str, sockets: Sequence[socket.socket]) -> dict[str, socket.socket]:
    """Return the sockets of one address by the names under which :meth:`SocketStore.bind_shared` finds them."""
    return {f"{name} {number}" if number else name: sock for number, sock in enumerate(sockets)}


class SocketStore:
    """The listening sockets of this process, and those inherited from the previous one."""

    def __init__(
        self,
        inherited: Mapping[str, socket.socket] | None = None,
        keep: Keep = lambda name, sock: None,
        forget: Callable[[str], None] = lambda name: None,
    ) -> None:
        """``inherited`` maps names to sockets. ``keep`` and ``forget`` update systemd's file descriptor store."""
        self._inherited = dict(inherited or {})
        self.inherited = bool(inherited)
        """Whether there was a previous process.

        If so, no connection is accepted until the configuration is complete. Meanwhile, clients wait in the backlog
        or are still served by the previous process.
        """
        self._keep, self._forget = keep, forget
        self._started = False
        self._retry_bind_until = 0.0
        """The time until which a closed inherited socket may still occupy its port."""
        self._current: dict[str, dict[str, socket.socket]] = {}
        """By kind and name."""

    def bind(
        self, kind: str, name: str, host: str, port: int, first_free_from: int = 0, *, shared: bool = False
    ) -> socket.socket:
        """Return the inherited socket for this purpose, or bind a new one. Raises :class:`PortUnavailable`."""
        if (inherited := self.take_inherited(kind, name, host, port)) is not None:
            return inherited
        while True:
            try:
                return bind(host, port, first_free_from, shared=shared)
            except PortUnavailable:
                if time.monotonic() > self._retry_bind_until:
                    raise
                time.sleep(0.01)  # only at startup, while the service manager closes a socket on this port

    def bind_shared(
        self, kind: str, name: str, host: str, port: int, first_free_from: int, count: int
    ) -> list[socket.socket]:
        """Return ``count`` sockets at one address (SO_REUSEPORT), reusing inherited ones."""
        sockets = [self.bind(kind, name, host, port, first_free_from)]
        while (
            len(sockets) < count
            and (inherited := self.take_inherited(kind, f"{name} {len(sockets)}", host, port)) is not None
        ):
            sockets.append(inherited)
        return share(sockets, count)

    def take_inherited(self, kind: str, name: str, host: str, port: int) -> socket.socket | None:
        """Return the inherited socket for this purpose, if it has that address; port 0 matches any."""
        sock = self._inherited.pop(stored_name(kind, name), None)
        if sock is None:
            return None
        bound_address = sock.getsockname()
        if _same_address(bound_address[0], host) and port in (0, bound_address[1]):
            return sock
        sock.close()
        self._forget(stored_name(kind, name))
        self._retry_bind_until = time.monotonic() + CLOSE_WAIT_S
        return None

    def take_all(self, kind: str) -> dict[str, socket.socket]:
        """Return the inherited sockets of a kind, by name."""
        prefix = f"{kind} "
        names = [name for name in self._inherited if name.startswith(prefix)]
        return {unquote(name.removeprefix(prefix)): self._inherited.pop(name) for name in names}

    def keep(self, kind: str, sockets: Mapping[str, socket.socket]) -> None:
        """Keep these sockets for the next process, replacing those of the same kind."""
        before = self._current.get(kind, {})
        self._current[kind] = dict(sockets)
        if self._started:
            self._notify(kind, before)

    def current(self, kind: str) -> Mapping[str, socket.socket]:
        """Return the sockets that were last passed to :meth:`keep`."""
        return self._current.get(kind, {})

    def _notify(self, kind: str, before: Mapping[str, socket.socket]) -> None:
        if kind.startswith(WORKER_KIND):
            return
        current = self._current[kind]
        for name, sock in before.items():
            if current.get(name) is not sock:
                self._forget(stored_name(kind, name))
        for name, sock in current.items():
            if before.get(name) is not sock:
                self._keep(stored_name(kind, name), sock)

    def finish_startup(self) -> None:
        """Close the inherited sockets that are unused, and store the others with the service manager."""
        for name, sock in self._inherited.items():
            sock.close()
            self._forget(name)
        self._inherited.clear()
        if not self._started:
            self._started = True
            for kind in self._current:
                self._notify(kind, {})

    @property
    def has_inherited(self) -> bool:
        """Whether any inherited socket is unused so far."""
        return bool(self._inherited)

    def close_inherited(self) -> None:
        """Close the inherited sockets that are unused, after a failed start."""
        while self._inherited:
            self._inherited.popitem()[1].close()

    def forget_all(self) -> None:
        """Remove all sockets from the service manager's store, where they would keep listening."""
        for kind in list(self._current):
            self.keep(kind, {})

    def all(self) -> dict[str, socket.socket]:
        """Return the open sockets by the names under which the next process finds them."""
        return {
            stored_name(kind, name): sock
            for kind, sockets in self._current.items()
            for name, sock in sockets.items()
            if sock.fileno() >= 0
        }


def _same_address(bound: str, host: str) -> bool:
    """Whether a bound socket listens on ``host``, in any notation."""
    return bound == host or (is_ip(host) and ip_address(host) == ip_address(bound))
