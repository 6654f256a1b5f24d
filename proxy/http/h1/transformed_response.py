"""Applies a body transform to a response for an HTTP/1.1 client."""

import asyncio
from collections import deque
from typing import Protocol

from proxy.http.body import TURN_BYTES, BodyTransform
from proxy.http.h1.head import Http1Response
from proxy.http.h1.upstream import ResponseHandler, UpstreamConnection
from proxy.message.headers import Headers
from proxy.net.channel import Data


class ResponseReceiver(ResponseHandler, Protocol):
    """The client's connection."""

    def client_is_full(self) -> bool:
        """Whether the client is applying backpressure."""


class TransformedResponse:
    """Sits between the upstream and client connections for one response, and frames the transformed body.

    At most ``TURN_BYTES`` are transformed per event loop iteration. While more is queued, the server is not read.
    """

    def __init__(self, client: ResponseReceiver, transform: BodyTransform) -> None:
        self._client = client
        self._transform = transform
        self._input: deque[memoryview] = deque()
        self._output: list[bytes] = []
        self._budget = TURN_BYTES
        self._chunked = self._complete = self._deferred = self._lost = False

    def start(self, server: UpstreamConnection, head: Http1Response) -> None:
        """Take over a response whose head has just been parsed."""
        self._output = server.remove_framing()
        server.attach(self)
        self._chunked = not server.request.http10
        server.keep_client = server.keep_client and self._chunked
        extra = b"transfer-encoding: chunked\r\n" if self._chunked else b""
        self._output.append(head.serialize(extra=extra if server.keep_client else extra + b"connection: close\r\n"))

    # ResponseHandler: called by the upstream connection

    def response_head(self, server: UpstreamConnection, head: Http1Response) -> bool:
        """Never called: the head has already been handled."""
        return True

    def response_output(self, server: UpstreamConnection, pieces: list[bytes]) -> None:
        """Queue pieces of the body."""
        if data := b"".join(pieces):
            self._input.append(memoryview(data))
        if server.busy:  # else response_complete follows at once
            self._process(server)

    def response_complete(self, server: UpstreamConnection) -> None:
        """Handle the end of the input."""
        self._complete = True
        self._process(server)

    def response_switched(self, server: UpstreamConnection, rest: Data) -> None:
        """Never called: the response is a final one."""

    def server_lost(self, server: UpstreamConnection, error: Exception | None) -> None:
        """Report the loss, unless the whole response has arrived."""
        if not self._complete:
            self._lost = True
            self._client.server_lost(server, error)

    def server_backpressure(self, server: UpstreamConnection, full: bool) -> None:
        """Pass on backpressure from the server."""
        self._client.server_backpressure(server, full)

    def _process(self, server: UpstreamConnection) -> None:
        pending_input = self._input
        while pending_input and self._budget:
            piece = pending_input.popleft()
            if len(piece) > self._budget:
                pending_input.appendleft(piece[self._budget :])
                piece = piece[: self._budget]
            self._budget -= len(piece)
            self._add(self._transform.convert(bytes(piece), more=self._complete or bool(pending_input)))
        finished = self._complete and not pending_input and not self._deferred
        if finished:
            self._finish(server.trailers)
        elif pending_input:
            if not self._complete:
                server.channel.pause_reading()
            if not self._deferred:
                self._deferred = True
                asyncio.get_running_loop().call_soon(self._next_turn, server)
        output, self._output = self._output, []
        if output:
            self._client.response_output(server, output)
        if finished:
            if not server.lost:
                server.channel.resume_reading()  # the connection may return to the pool
            server.attach(self._client)
            self._client.response_complete(server)

    def _next_turn(self, server: UpstreamConnection) -> None:
        self._deferred, self._budget = False, TURN_BYTES
        if self._lost or (server.lost and not self._complete):
            return
        self._process(server)
        if not (self._complete or self._deferred or server.lost or self._client.client_is_full()):
            server.channel.resume_reading()

    def _add(self, data: bytes) -> None:
        if data:
            self._output += (b"%x\r\n" % len(data), data, b"\r\n") if self._chunked else (data,)

    def _finish(self, trailers: bytes) -> None:
        self._add(self._transform.finish(Headers(None, b"\r\n" + trailers[:-2]).fields() if trailers else []))
        if self._chunked:
            self._output.append(b"0\r\n%b\r\n" % (trailers if self._transform.keeps_trailers else b""))
