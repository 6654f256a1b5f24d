"""A listening socket whose listener can be replaced without refusing a connection."""

import socket
from typing import Any

from proxy.net.acceptor import Acceptor, OnAccept
from proxy.net.poller import Poller


class Port:
    """A listening socket. Connections wait in the kernel's backlog until :meth:`serve`."""

    def __init__(self, sock: socket.socket, poller: Poller) -> None:
        self.sock = sock
        self.acceptor = Acceptor(poller, sock, self._accept)
        self._listener: OnAccept | None = None
        self._serving = False

    @property
    def address(self) -> tuple[str, int]:
        """The bound address."""
        return self.acceptor.address

    def assign(self, listener: OnAccept) -> None:
        """Pass new connections to ``listener``."""
        self._listener = listener

    def serve(self) -> None:
        """Start accepting, if a listener is assigned. Idempotent."""
        if not self._serving and self._listener is not None:
            self._serving = True
            self.acceptor.start()

    def _accept(self, fd: int, address: tuple[Any, ...]) -> None:
        assert self._listener is not None
        self._listener(fd, address)

    def close(self) -> None:
        """Close the socket. Idempotent."""
        self.acceptor.close()
