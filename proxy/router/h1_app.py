# mypy: disable-error-code="explicit-override"
"""Forwards HTTP/1.1 requests to the app behind this proxy, on one app connection per client connection."""

import asyncio

from proxy.errors import ProxyError
from proxy.http.exchange import Exchange
from proxy.http.h1.downstream import Http1Connection
from proxy.http.h1.parser import Message
from proxy.http.h1.upstream import UpstreamConnection
from proxy.http.manager import ConnectionManager
from proxy.message.head import CALLER_RETRIES
from proxy.message.local_reply import APP_DOWN, UPSTREAM_FAILED, UPSTREAM_UNAVAILABLE, LocalReply
from proxy.mux import frames
from proxy.mux.core import MuxStream
from proxy.net.channel import Channel
from proxy.router.app_client import AppClient, app_timeouts


class AppHttp1Connection(Http1Connection):
    """A connection from the mesh, with its connection to the app."""

    def __init__(self, manager: ConnectionManager, client: AppClient) -> None:
        super().__init__(manager, client, replay_bytes_max=0)
        self._caller = client
        self._app_moved = False

    def adopt(self, channel: Channel) -> None:
        """Use an existing connection to the app for the first request. Call before any bytes arrive."""
        server = UpstreamConnection(self, self._options, self._manager.memory)
        server.channel = channel
        channel.peer = server
        self._server = server

    def app_moved(self) -> None:
        """Send the next request on a new connection, because the app's address has changed."""
        self._app_moved = True

    def _route(self, message: Message, exchange: Exchange) -> None:
        exchange.timeouts = app_timeouts(self._manager.options, exchange.started)
        self._start_forwarding(message, exchange)

    def _connect(self, message: Message) -> None:
        server = self._server
        if server is not None and server.reusable and not self._app_moved:
            self._send(message, server)
        else:
            self._app_moved = False
            self._drop_server()
            self._connecting = True
            self._manager.tasks.spawn(self._dial(message))

    async def _dial(self, message: Message) -> None:
        service = self._options.service
        server = UpstreamConnection(self, self._options, self._manager.memory)
        problem = detail = ""
        try:
            async with asyncio.timeout(self._manager.options.dial_timeout_s or None):
                server.channel = await self._caller.dial(server)
        except TimeoutError:
            problem = "did not accept the connection in time"
        except (OSError, ProxyError) as error:
            problem, detail = "cannot be reached", f": {getattr(error, 'strerror', None) or error}"
            self._manager.burst_log.warning(f"app of {service!r} cannot be reached: {error}")
        if self._done or self._active is not message or not self._connecting:
            server.close()
            return
        if problem and isinstance(self._channel, MuxStream):
            # No part of this request has reached our app, so the caller's sidecar may try another instance.
            self._record_end(503, APP_DOWN)
            self._channel.reset(frames.APP_DOWN, f"app {problem}{detail}")
            self._finish()
            return
        if problem:
            self._reply(LocalReply(503, UPSTREAM_UNAVAILABLE, f"{service!r} {problem}"))
        elif server.lost:
            self._reply(LocalReply(502, UPSTREAM_FAILED, f"{service!r} closed the connection"))
        else:
            self._send(message, server)
        self._advance()

    def _retry(self, server: UpstreamConnection, error: Exception | None, message: Message) -> bool:
        head = message.head
        assert head is not None
        if not server.response_began and head.headers.first(CALLER_RETRIES) is not None:
            self._record_end(502, APP_DOWN)
            self.terminate()
            return True
        if server.request_count > 1 and not server.response_began and head.idempotent and not head.has_body:
            # The app closed an idle connection just as the request was sent, and processed none of it.
            self._connect(message)
            return True
        return False

    def _reply(self, reply: LocalReply, *, close: bool = False) -> None:
        super()._reply(reply if isinstance(self._channel, MuxStream) else reply.marked_for_envoy(), close=close)

    def _bad_gateway(self, failure: str) -> None:
        is_abandoned = self._exchange is not None and self._exchange.is_abandoned
        super()._bad_gateway(failure)
        if not is_abandoned:  # many apps close their side once the client has
            self._caller.report_bad_response(failure)
