"""The mesh port in the IP family that the mesh listener lacks. Redirected plaintext callers of that family use it."""

import os
from collections.abc import Callable
from typing import Any

from proxy.errors import PortUnavailable
from proxy.listeners.socket_store import SocketStore
from proxy.listeners.sockets import bind, bind_ipv6_only
from proxy.net.acceptor import Acceptor
from proxy.net.poller import Poller
from raftstate.model.values.address import host_port

_KIND = "plaintext-redirected"


class OtherFamilyPort:
    """Offers its connections to ``take``, and closes those that it does not take."""

    def __init__(
        self, poller: Poller, sockets: SocketStore, take: Callable[[int, tuple[Any, ...]], bool], *, shared: bool
    ) -> None:
        self._poller, self._sockets, self._take, self._shared = poller, sockets, take, shared
        self._address: tuple[str, int] | None = None
        self._acceptor: Acceptor | None = None
        self.error = ""

    def listen(self, address: tuple[str, int] | None) -> None:
        """Listen on a wildcard address, or on none. Calling it again retries a port that was unavailable."""
        if address != self._address:
            self.close()
            self._sockets.keep(_KIND, {})
            self._address, self.error = address, ""
        if address is None or self._acceptor is not None:
            return
        (host, port), name = address, host_port(*address)
        try:
            sock = self._sockets.take_inherited(_KIND, name, host, port) or (
                bind_ipv6_only(port, shared=self._shared) if host == "::" else bind(host, port, shared=self._shared)
            )
        except (OSError, PortUnavailable) as error:
            if os.path.exists("/proc/net/if_inet6"):
                self.error = (
                    f"redirected callers of one IP family are refused, because {name} is unavailable: {error}"
                )
            return
        self.error = ""
        self._sockets.keep(_KIND, {name: sock})
        self._acceptor = Acceptor(self._poller, sock, self._accept)
        self._acceptor.start()

    def _accept(self, fd: int, peer: tuple[Any, ...]) -> None:
        if not self._take(fd, peer):
            os.close(fd)

    def close(self) -> None:
        """Close the socket. Idempotent."""
        if self._acceptor is not None:
            self._acceptor.close()
        self._acceptor = None
