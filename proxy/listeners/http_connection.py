"""Connections that our app makes to the listener of an HTTP upstream."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from proxy.errors import StreamClosed
from proxy.http.h2.protocol_detector import ProtocolDetector
from proxy.http.manager import ManagedConnection
from proxy.net.channel import Channel
from proxy.net.socket_channel import SocketChannel
from proxy.router.service import UpstreamService

CONNECTIONS_MAX = 20_000
"""Connections of the app to one upstream. The configuration limits connections to instances, and requests."""


class HttpAppConnection(SocketChannel):
    """A connection of our app. Its requests choose their instances one by one."""

    __slots__ = ("_serve_http", "_served", "_service", "_stats", "_takes_http2")

    instance = None
    """The connection itself has no instance."""

    def __init__(
        self, service: UpstreamService, serve_http: Callable[[Channel, bool], ManagedConnection], *, takes_http2: bool
    ) -> None:
        """``serve_http`` serves a connection's requests, by HTTP/2 or HTTP/1.1; the channel gets its peer."""
        super().__init__()
        self._service = service
        self._serve_http = serve_http
        self._takes_http2 = takes_http2
        self._stats = service.stats
        self._served: ManagedConnection | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        self._stats.total += 1
        self._stats.active += 1
        self._service.connections.add(self)
        if self._takes_http2:
            ProtocolDetector(self, self._serve, lambda error: None)
        else:
            self._serve(False)
        if len(self._service.connections) > CONNECTIONS_MAX:
            text = f"more than {CONNECTIONS_MAX} connections"
            self._service.report_refused("unavailable", text)
            self._service.refused(text)
            # A turn later: the app, whose connect() is hardly over, sees its connection made, and then reset.
            asyncio.get_running_loop().call_soon(self.cut, text)

    def _serve(self, http2: bool) -> None:
        self._served = self._serve_http(self, http2)

    def on_closed(self) -> None:
        self._stats.active -= 1
        self._stats.bytes_in += self.received
        self._stats.bytes_out += self.sent
        self._service.connections.discard(self)
        self._served = None  # the two refer to each other

    @property
    def served(self) -> ManagedConnection | None:
        """What serves the requests; None before the version of HTTP is known."""
        return self._served

    def cut(self, reason: str) -> None:
        """End the connection now, whatever is under way."""
        if self._served is not None:
            self._served.cut(StreamClosed(reason))
        else:
            self.abort(StreamClosed(reason))
