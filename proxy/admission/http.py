"""The HTTP connections from the mesh to one service, both HTTP/1.1 and HTTP/2."""

from collections.abc import Callable, Iterator

from proxy.http.client import Client
from proxy.http.h1.downstream import Http1Connection
from proxy.http.h2.protocol_detector import ProtocolDetector
from proxy.http.manager import ConnectionManager, DownstreamConnection
from proxy.http.options import HttpOptions
from proxy.net.channel import Channel, EarlyBuffer
from proxy.router.app_client import AppClient
from proxy.router.h1_app import AppHttp1Connection
from proxy.router.h2_app import AppHttp2Connection
from raftstate.model.proxy.sidecar import SidecarSelf


class AppHttp:
    """Detects each connection's HTTP version and passes it to the connection manager."""

    def __init__(self, manager: ConnectionManager) -> None:
        self.manager = manager
        self._detecting: dict[Channel, Callable[[Exception | None], None]] = {}
        """Connections whose version is not known yet, with their cleanup callbacks."""
        self._app_address = ("", 0, False)

    def configure(self, options: HttpOptions) -> None:
        """Apply new options."""
        self.manager.options = options

    def use_app_address(self, me: SidecarSelf) -> None:
        """Stop reusing connections to the app if either end's address has changed. Requests in flight continue."""
        address = me.local_address, me.local_port, me.remote_source
        if address != self._app_address:
            self._app_address = address
            for connection in list(self.manager.connections):
                _stop_reusing_app(connection)

    def serve(self, client: AppClient, app: Channel, app_early: EarlyBuffer) -> None:
        """Serve a client. ``app`` is an open connection to the app; ``app_early`` buffers what the app has sent."""
        address = self._app_address

        def on_detected(http2: bool) -> None:
            connection = (
                AppHttp2Connection(self.manager, client) if http2 else AppHttp1Connection(self.manager, client)
            )
            connection.adopt(app)
            app_early.release(app.peer)
            if address != self._app_address:
                _stop_reusing_app(connection)

        self._detect(client, on_detected, app)

    def serve_without_app(self, client: AppClient) -> None:
        """Serve a client whose requests will all get local replies."""

        def on_detected(http2: bool) -> None:
            (AppHttp2Connection if http2 else AppHttp1Connection)(self.manager, client)

        self._detect(client, on_detected)

    def _detect(self, client: Client, on_detected: Callable[[bool], None], app: Channel | None = None) -> None:
        """Detect whether the client speaks HTTP/2, and call ``on_detected`` with the result.

        If the client disconnects first, ``app`` is aborted.
        """
        channel = client.channel

        def handle_detected(http2: bool) -> None:
            del self._detecting[channel]
            on_detected(http2)

        def end(error: Exception | None) -> None:
            if self._detecting.pop(channel, None) is not None:
                if app is not None:
                    app.abort(error)
                if client.on_close is not None:
                    client.on_close()

        self._detecting[channel] = end
        ProtocolDetector(channel, handle_detected, end)

    def abandoned(self, since: float) -> Iterator[str]:
        """Yield the calling service of each abandoned request that started before ``since``."""
        for connection in self.manager.connections:
            if isinstance(connection, Http1Connection) and connection.abandoned(since):
                yield connection.client.identity.name

    def drain(self) -> None:
        """Close idle connections now, and the others when their requests in flight finish."""
        self.manager.drain()
        self._abort_detecting()

    async def close(self) -> None:
        """Abort all connections."""
        self._abort_detecting()
        await self.manager.close()

    def _abort_detecting(self) -> None:
        for channel, end in list(self._detecting.items()):
            channel.abort()
            end(None)


def _stop_reusing_app(connection: DownstreamConnection) -> None:
    if isinstance(connection, AppHttp1Connection):
        connection.app_moved()
    elif isinstance(connection, AppHttp2Connection):
        connection.drain()  # the caller opens another connection, and loses no request
