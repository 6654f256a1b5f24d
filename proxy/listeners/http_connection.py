# mypy: disable-error-code="explicit-override"
"""Connections from the local app to the listener of an HTTP upstream."""

import asyncio
from collections.abc import Callable
from time import monotonic
from typing import Any

from proxy.channels.socket_channel import SocketChannel
from proxy.errors import StreamClosed
from proxy.http.h2.protocol_detector import ProtocolDetector
from proxy.http.manager import DownstreamConnection
from proxy.net.channel import Channel
from proxy.router.tcp import ClientConnection
from proxy.telemetry.upstream import UpstreamTelemetry

CONNECTIONS_MAX = 20_000
"""Maximum connections from the app to one upstream. Requests and connections to instances have separate limits."""


def _ignore_abort(error: Exception | None) -> None:
    """Do nothing: a connection that sent no request holds no resources."""


class HttpAppConnection(SocketChannel):
    """A connection from the local app. Each of its requests is load balanced separately."""

    def __init__(
        self,
        telemetry: UpstreamTelemetry,
        connections: set[ClientConnection],
        serve_http: Callable[[Channel, bool], DownstreamConnection],
        accepts_http2: bool,
    ) -> None:
        """``serve_http`` attaches an HTTP/2 or HTTP/1.1 codec to the channel, to serve its requests."""
        super().__init__()
        self.on_close: Callable[[HttpAppConnection], None] | None = None
        self.dialed = ""
        """See :attr:`proxy.http.client.Client.dialed`."""
        self.dialed_port = 0
        """The number that a transparent app dialed, if that has selected the service's default port."""
        self.opened_at = monotonic()
        self._telemetry = telemetry
        self._connections = connections
        self._serve_http = serve_http
        self._accepts_http2 = accepts_http2
        self._stats = telemetry.stats
        self._codec: DownstreamConnection | None = None

    def connection_made(self, transport: Any) -> None:
        super().connection_made(transport)
        self._stats.total += 1
        self._stats.active += 1
        self._connections.add(self)
        if self._accepts_http2:
            ProtocolDetector(self, self._serve, _ignore_abort)
        else:
            self._serve(False)
        if len(self._connections) > CONNECTIONS_MAX:
            text = f"more than {CONNECTIONS_MAX} connections"
            self._telemetry.connection_refused("unavailable", text)
            self._telemetry.not_forwarded(text)
            # Deferred by one iteration, so that the app's connect() succeeds before it sees the reset.
            asyncio.get_running_loop().call_soon(self.terminate, text)

    def _serve(self, http2: bool) -> None:
        self._codec = self._serve_http(self, http2)

    def on_closed(self) -> None:
        self._stats.active -= 1
        self._stats.bytes_in += self.received
        self._stats.bytes_out += self.sent
        silent_clients = self._telemetry.silent_clients
        if not silent_clients.has_sent:
            silent_clients.record(self.received, monotonic() - self.opened_at)
        self._connections.discard(self)
        self._codec = None  # break the reference cycle
        if self.on_close is not None:
            self.on_close(self)

    @property
    def instance(self) -> None:
        """Always None, because an instance is chosen for each request, not for the connection."""
        return None

    @property
    def codec(self) -> DownstreamConnection | None:
        """The codec that serves the requests; None until the HTTP version is known."""
        return self._codec

    def terminate(self, reason: str) -> None:
        """Abort the connection, with everything in flight."""
        if self._closing:
            self.transport.abort()
        elif self._codec is not None:
            self._codec.terminate(StreamClosed(reason))
        else:
            self.abort(StreamClosed(reason))
