"""Sends mirrored requests, compares their responses with the original's, and discards them.

A mirrored request is sent through the target's upstream like any client request, so routes, retries and limits apply
to it. It uses the target's HTTP version.
"""

import asyncio
from collections.abc import Callable, Iterable
from time import monotonic
from typing import Final, Protocol, override

from proxy.http.h2.core import Http2Core
from proxy.http.h2.endpoint import STREAM_WINDOW_BYTES
from proxy.http.h2.events import DataReceived, Event, ResponseReceived, StreamReset, TrailersReceived
from proxy.http.h2.request import request_fields
from proxy.http.options import HEAD_BYTES_ALLOWANCE, HEAD_BYTES_MAX
from proxy.message.head import RequestView
from proxy.message.headers import headers_of
from proxy.net.channel import NO_PEER, Channel, Data
from raftstate.model.proxy.request_tests import MirrorCounts, RequestTests

IN_FLIGHT_MAX: Final = 100
"""Maximum number of mirrored requests in flight; further requests are not mirrored."""
TIMEOUT_S: Final = 30.0
_LIST_BYTES_MAX: Final = HEAD_BYTES_MAX + 2 * HEAD_BYTES_ALLOWANCE


class MirrorTarget(Protocol):
    """The upstream of a service that gets mirrored requests."""

    @property
    def speaks_http2(self) -> bool:
        """Whether the service's protocol is HTTP/2 or gRPC."""

    def serve_http(self, channel: Channel, http2: bool) -> object:
        """Serve the requests of a connection."""


class MirroredRequest:
    """The head of a request that is to be mirrored to ``services``."""

    def __init__(self, services: tuple[str, ...], head: RequestView) -> None:
        self.services = services
        self.head = head


class Mirrors:
    """The mirrored requests of one service, and the counts of their outcomes."""

    def __init__(self, target_of: Callable[[str], MirrorTarget | None]) -> None:
        """``target_of`` returns None for a service that is unavailable."""
        self._target_of = target_of
        self._counts: dict[str, MirrorCounts] = {}
        self.in_flight: set[_MirrorClient] = set()

    def configure(self, entries: Iterable[RequestTests], extra: Iterable[str] = ()) -> None:
        """Keep counters for the mirror targets in ``entries`` and the services in ``extra``; drop all others."""
        services = [*(mirror.service for entry in entries for mirror in entry.mirrors), *extra]
        self._counts = {service: self._counts.get(service, MirrorCounts(service)) for service in services}

    def counts(self) -> tuple[MirrorCounts, ...]:
        """Return the outcomes, by service."""
        return tuple(self._counts.values())

    def count(self, outcome: MirrorCounts) -> None:
        """Add ``outcome`` to its service's counters, unless that service is no longer a mirror target."""
        if (before := self._counts.get(outcome.service)) is not None:
            self._counts[outcome.service] = before + outcome

    def send(
        self, request: MirroredRequest, body: bytes | None, status: int, grpc_status: bytes, seconds: float
    ) -> None:
        """Mirror a request whose original got this status after ``seconds``. ``body`` is None if it was too long."""
        for service in request.services:
            if body is None or len(self.in_flight) >= IN_FLIGHT_MAX:
                self.count(MirrorCounts(service, skipped=1))
            elif (target := self._target_of(service)) is None:
                self.count(MirrorCounts(service, no_response=1))
            else:
                client_class = _Http2Client if target.speaks_http2 else _Http1Client
                client = client_class(self, service, _outcome(status, grpc_status), seconds)
                target.serve_http(client, target.speaks_http2)
                client.send(_with_length(request.head, body), body)


def _with_length(head: RequestView, body: bytes) -> RequestView:
    if not body and head.method in (b"GET", b"HEAD"):
        return head
    return RequestView(
        head.method, head.target, head.headers.plus(headers_of([(b"content-length", b"%d" % len(body))]))
    )


def _outcome(status: int, grpc_status: bytes) -> str:
    return f"gRPC status {grpc_status.decode('latin-1')[:8]}" if grpc_status else str(status)


class _MirrorClient:
    """The client of one mirrored request: an in-memory channel that the target's upstream serves."""

    def __init__(self, mirrors: Mirrors, service: str, original: str, original_s: float) -> None:
        self.peer: Channel = NO_PEER
        self._mirrors, self._service = mirrors, service
        self._original, self._original_s = original, original_s
        self._status = 0
        self._grpc_status = b""
        self._started = monotonic()
        self._timer = asyncio.get_running_loop().call_later(TIMEOUT_S, self._abandon)
        mirrors.in_flight.add(self)

    def send(self, head: RequestView, body: bytes) -> None:
        """Send the request."""
        raise NotImplementedError

    def write(self, data: Data) -> None:
        """Receive part of the response."""
        raise NotImplementedError

    def write_eof(self) -> None:
        """Handle the end of the connection."""
        self._end(complete=True)
        self.peer.write_eof()

    def abort(self, error: Exception | None = None) -> None:
        """Handle the loss of the connection."""
        self._end(complete=False)

    def pause_reading(self) -> None:
        """Do nothing: the request is small, and sent immediately."""

    def resume_reading(self) -> None:
        """Do nothing: reading is never paused."""

    def _abandon(self) -> None:
        self._end(complete=False)
        self.peer.abort()

    def _end(self, *, complete: bool) -> None:
        if self not in self._mirrors.in_flight:
            return
        self._mirrors.in_flight.discard(self)
        self._timer.cancel()
        if not complete or not self._status:
            self._mirrors.count(MirrorCounts(self._service, no_response=1))
            return
        outcome = _outcome(self._status, self._grpc_status)
        same = outcome == self._original
        self._mirrors.count(
            MirrorCounts(
                self._service,
                same_status=int(same),
                other_status=int(not same),
                last_difference="" if same else f"{outcome} in place of {self._original}",
                request_s=self._original_s,
                mirror_s=monotonic() - self._started,
            )
        )


class _Http1Client(_MirrorClient):
    """Reads the status of the response, which ends with the connection."""

    @override
    def send(self, head: RequestView, body: bytes) -> None:
        start = head.method + b" " + head.target + b" HTTP/1.1"
        self.peer.write(start + head.headers.block() + b"\r\nconnection: close\r\n\r\n" + body)

    @override
    def write(self, data: Data) -> None:
        text = bytes(data[:4096])
        while not self._status and text[:9] == b"HTTP/1.1 ":
            status = int(text[9:12])
            if status >= 200:
                self._status = status
            text = text.partition(b"\r\n\r\n")[2]


class _Http2Client(_MirrorClient):
    """Speaks HTTP/2 for one stream. Reads are deferred to the next loop iteration, to avoid re-entering a codec."""

    def __init__(self, mirrors: Mirrors, service: str, original: str, original_s: float) -> None:
        super().__init__(mirrors, service, original, original_s)
        self._core = Http2Core(
            client=True, streams_max=1, stream_window=STREAM_WINDOW_BYTES, list_bytes_max=_LIST_BYTES_MAX
        )
        self._stream_id = 0
        self._body = b""

    @override
    def send(self, head: RequestView, body: bytes) -> None:
        self._stream_id, self._body = self._core.open(), body
        self._core.send_fields(self._stream_id, request_fields(head, b"http"), end=not body)
        self._flush()

    @override
    def write(self, data: Data) -> None:
        asyncio.get_running_loop().call_soon(self._receive, bytes(data))

    @override
    def write_eof(self) -> None:
        asyncio.get_running_loop().call_soon(self._abandon)

    def _receive(self, data: bytes) -> None:
        if self not in self._mirrors.in_flight:
            return
        for event in self._core.receive(data):
            if self._is_last(event):
                self._end(complete=not isinstance(event, StreamReset))
                self.peer.abort()
                return
        self._flush()

    def _is_last(self, event: Event) -> bool:
        """Handle an event; return whether it ends the stream."""
        if isinstance(event, ResponseReceived):
            self._status, self._grpc_status = event.status, event.message.grpc_status
            return event.end
        if isinstance(event, DataReceived):
            self._core.acknowledge_data(event.stream_id, event.flow_bytes)
            return event.end
        if isinstance(event, TrailersReceived):
            self._grpc_status = event.message.grpc_status
            return True
        return isinstance(event, StreamReset)

    def _flush(self) -> None:
        while self._body and (room := self._core.sendable_bytes(self._stream_id)) > 0:
            piece, self._body = self._body[:room], self._body[room:]
            self._core.send_data(self._stream_id, piece, end=not self._body)
        if self._core.has_output:
            self.peer.write(self._core.take_output())
