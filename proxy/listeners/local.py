"""A listening socket of the sidecar, and the upstream that its connections go to."""

from __future__ import annotations

import socket
from typing import Any

from proxy.listeners.ingress import PublicSide
from proxy.listeners.upstream import Upstream
from proxy.net.acceptor import Acceptor
from proxy.net.poller import Poller
from proxy.net.tcp import TcpTransport


class UpstreamListener:
    """Accepts connections from :meth:`serve` on. Another upstream may take its place without a refused connection."""

    def __init__(self, sock: socket.socket, upstream: Upstream, poller: Poller) -> None:
        self.sock = sock
        self.upstream = upstream
        """Where new connections go."""
        self.public: PublicSide | None = None
        """Set for a gateway's listener, whose clients are outside of the mesh."""
        self._poller = poller
        self._acceptor: Acceptor | None = None

    @property
    def address(self) -> tuple[str, int]:
        """Where it listens."""
        name = self.sock.getsockname()
        return str(name[0]), int(name[1])

    def serve(self) -> None:
        """Begin to accept. Idempotent."""
        if self._acceptor is None:
            self._acceptor = Acceptor(self._poller, self.sock, self._take)
            if self.public is not None:
                self.public.accept_by(self._acceptor)
            self._acceptor.start()

    def _take(self, fd: int, address: tuple[Any, ...]) -> None:
        if self.public is not None:
            self.public.take(fd, address)
        else:
            TcpTransport(self._poller, self.upstream.protocol_factory()).accepted(fd, address)

    def lead_to(self, upstream: Upstream, public: PublicSide | None) -> None:
        """Give new connections to another upstream."""
        self.upstream, self.public = upstream, public
        if public is not None and self._acceptor is not None:
            public.accept_by(self._acceptor)

    def close(self) -> None:
        """Listen no more. Idempotent."""
        if self._acceptor is not None:
            self._acceptor.close()
            self._acceptor = None
        self.sock.close()
