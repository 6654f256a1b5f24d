"""Requests that a filter makes itself, to an upstream or to a service in its listener's routing plan.

A subrequest skips the filters, but is routed like a client's request: the service's router, load balancing, retries,
connection pools and intentions all apply to it.
"""

import asyncio
from typing import Final, override

from httptools import HttpParserError, HttpResponseParser

from proxy.errors import ProxyError
from proxy.http.client import Client
from proxy.http.counters import HttpCounters
from proxy.http.exchange import Exchange
from proxy.http.h1.upstream import response_parser
from proxy.http.manager import ConnectionManager
from proxy.http.pipeline import Filter, Pipeline
from proxy.message.head import CLIENT_CERT, RequestView
from proxy.message.headers import Field, Headers, headers_of
from proxy.message.local_reply import UPSTREAM_UNAVAILABLE, LocalReply
from proxy.net.channel import NO_PEER, Channel, Data
from proxy.router.h1 import RoutedHttp1Connection, TranslatedHttp1Connection
from proxy.router.router import Router

RESPONSE_BYTES_MAX: Final = 256 * 1024


class SubrequestFailed(ProxyError):
    """The service sent no complete response."""


class Subrequest:
    """One request and its buffered response. It takes the place of the client's socket on an HTTP/1.1 connection."""

    def __init__(self, service: str, head: RequestView) -> None:
        self.head = head
        self.peer: Channel = NO_PEER
        self.service = service
        self.status = 0
        self.fields: list[Field] = []
        """The response's headers, with lower-case names."""
        self.body = bytearray()
        self.trailers: list[Field] = []
        self.done: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        """Why the request failed; empty if it did not."""
        self._size = 0
        self._parser: HttpResponseParser | None = response_parser(self)

    def finish(self, failure: str) -> None:
        """Record the outcome, unless there is one already."""
        self._parser = None
        if not self.done.done():
            self.done.set_result(failure)

    # Channel: called by the connection

    def write(self, data: Data) -> None:
        """Parse a part of the response."""
        self._size += len(data)
        if self._size > RESPONSE_BYTES_MAX:
            self.finish(f"its response is larger than {RESPONSE_BYTES_MAX // 1024} KiB")
        elif (parser := self._parser) is not None:
            try:
                parser.feed_data(data)
            except HttpParserError as error:
                self.finish(f"its response is malformed: {error}")

    def write_eof(self) -> None:
        """Handle the end of the connection."""
        self.abort()

    def abort(self, error: Exception | None = None) -> None:
        """Handle the loss of the connection."""
        self.finish("its response is incomplete")

    def pause_reading(self) -> None:
        """Do nothing: the request is sent immediately."""

    def resume_reading(self) -> None:
        """Do nothing: reading is never paused."""

    # Callbacks of httptools

    def on_header(self, name: bytes, value: bytes) -> None:
        fields = self.trailers if self.status else self.fields
        fields.append((name.lower(), value.rstrip(b" \t")))

    def on_headers_complete(self) -> None:
        status = self._parser.get_status_code() if self._parser is not None else 0
        if status >= 200:
            self.status = status
            if self.head.method == b"HEAD":  # the parser would wait for a body
                self.finish("")
        else:
            self.fields = []

    def on_body(self, body: bytes) -> None:
        self.body += body

    def on_message_complete(self) -> None:
        if self.status:
            self.finish("")


def _subrequest_of(exchange: Exchange) -> Subrequest:
    channel = exchange.client.channel
    assert isinstance(channel, Subrequest)
    return channel


class RouteToService(Filter):
    """Routes a subrequest to a service in the plan of a gateway's listener."""

    def __init__(self, router: Router) -> None:
        self._router = router

    @override
    def on_request(self, exchange: Exchange) -> LocalReply | None:
        routing = self._router.routing
        exchange.route = routing.to_service(_subrequest_of(exchange).service, exchange) if routing else None
        if exchange.route is None:
            return LocalReply(503, UPSTREAM_UNAVAILABLE, "its discovery chain cannot be compiled")
        return None


class KeepClientCert(Filter):
    """Restores a subrequest's ``X-Forwarded-Client-Cert``, which the codec removes from every request."""

    @override
    def on_request(self, exchange: Exchange) -> None:
        if value := _subrequest_of(exchange).head.headers.first(CLIENT_CERT):
            exchange.headers = exchange.headers.plus(headers_of([(CLIENT_CERT, value)]))


class _ReportFailure(Filter):
    """Turns a local reply into the subrequest's failure."""

    @override
    def on_local_reply(self, exchange: Exchange, reply: LocalReply) -> LocalReply:
        _subrequest_of(exchange).finish(reply.message)
        return reply


class Subrequests:
    """Sends subrequests through one router."""

    def __init__(self, router: Router, *filters: Filter, http2: bool = False) -> None:
        """``filters`` must select the route. With ``http2``, the service is always called with HTTP/2."""
        self.router = router
        self._filters = filters
        self._connection_class = TranslatedHttp1Connection if http2 else RoutedHttp1Connection
        self._counters = HttpCounters()
        self._manager: ConnectionManager | None = None

    async def get(self, service: str, target: bytes, headers: Headers, timeout_s: float) -> Subrequest:
        """Send a GET request, and return it with its response. Raises :class:`SubrequestFailed`."""
        return await self.send(service, RequestView(b"GET", target, headers), b"", timeout_s)

    async def send(self, service: str, head: RequestView, body: bytes, timeout_s: float) -> Subrequest:
        """Like :meth:`get`, for any request. ``head`` must have the length of ``body``."""
        router = self.router
        request = Subrequest(service, head)
        if self._manager is None:
            pipeline = Pipeline([*self._filters, _ReportFailure()])
            self._manager = ConnectionManager(router.cluster.options.http, pipeline, router.cluster.memory)
        self._manager.options = router.cluster.options.http
        connection = self._connection_class(self._manager, Client(request, self._counters), router)
        timer = self._manager.loop.call_later(timeout_s, request.finish, f"it did not respond within {timeout_s:g} s")
        try:
            connection.write(b"%b %b HTTP/1.1%b\r\n\r\n%b" % (head.method, head.target, head.headers.block(), body))
            failure = await request.done
        finally:
            timer.cancel()
            request.finish("")
            connection.abort()
            request.peer = NO_PEER
        if failure:
            raise SubrequestFailed(failure)
        return request
