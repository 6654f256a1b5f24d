"""An exchange (one request and its response) on HTTP/2 streams, and the interfaces of its client and server sides.

Data is forwarded only as fast as its receiver's flow control allows.
"""

from typing import Final

from h2.errors import ErrorCodes

from proxy.http.body import TURN_BYTES
from proxy.http.client import Client
from proxy.http.exchange import Exchange
from proxy.http.h2.fields import FieldList
from proxy.http.h2.request import Http2Request
from proxy.http.pipeline import NO_FILTERS
from proxy.http.timeouts import NEVER

COALESCE_BYTES: Final = 16 * 1024
"""Small pieces are joined up to this size, so that thousands of one-byte pieces do not each need an object."""


class StreamPeer:
    """The interface for sending to the client or server of an exchange. Data for an ended stream is dropped."""

    def sendable_bytes(self, stream_id: int) -> int:
        """Return how many bytes may be sent in one piece now; -1 if the stream has ended."""
        raise NotImplementedError

    def send_data(self, stream_id: int, data: bytes | bytearray, *, end: bool) -> None:
        """Send data, which must not exceed :meth:`sendable_bytes`."""
        raise NotImplementedError

    def try_send_data(self, stream_id: int, data: bytes, *, end: bool) -> bool:
        """Send data if there is room for all of it; return whether it was sent."""
        raise NotImplementedError

    def send_trailers(self, stream_id: int, trailers: FieldList) -> None:
        """End the message with trailers."""
        raise NotImplementedError

    def acknowledge(self, stream_id: int, size: int) -> None:
        """Record that ``size`` bytes from this side were forwarded. ``stream_id`` may be 0 after the message ends."""
        raise NotImplementedError

    def grow_stream_window(self, stream_id: int) -> None:
        """Let a stream's window grow, because all of its data has been forwarded."""

    def has_implied_credit(self, stream_id: int) -> bool:
        """Whether a stream has credit that the memory budget does not cover."""
        return False


class Upstream(StreamPeer):
    """The server side of an exchange: an HTTP/2 connection, or a translator to HTTP/1.1."""

    def open(self, exchange: StreamExchange) -> bool:
        """Send the request's head and become the exchange's ``server``. Return False if that is not possible."""
        raise NotImplementedError

    def release(self, exchange: StreamExchange, code: ErrorCodes | int | None = None) -> None:
        """Release an exchange. With ``code``, its stream is reset unless it has ended."""
        raise NotImplementedError

    def flush(self) -> None:
        """Send what the calls above have buffered."""


class ExchangeOwner:
    """The interface through which an upstream connection calls an exchange's downstream connection."""

    now: float = 0.0
    """The time of the current batch of events. It comes from ``time.monotonic``, which all event loops use."""

    def response_began(self, exchange: StreamExchange, status: int, message: FieldList, *, end: bool) -> None:
        """Handle the head of a final or informational response."""
        raise NotImplementedError

    def response_data(self, exchange: StreamExchange, data: bytes, flow_bytes: int, *, end: bool) -> None:
        """Handle part of the response body, which uses ``flow_bytes`` bytes of the upstream connection's window."""
        raise NotImplementedError

    def response_trailers(self, exchange: StreamExchange, trailers: FieldList) -> None:
        """Handle the trailers that end the response."""
        raise NotImplementedError

    def server_writable(self, exchange: StreamExchange) -> None:
        """Send more of the request, because the server can accept more."""
        raise NotImplementedError

    def server_reset(self, exchange: StreamExchange, code: ErrorCodes | int) -> None:
        """Handle a reset by the server, whose connection has released the exchange."""
        raise NotImplementedError

    def not_processed(self, exchange: StreamExchange, *, going_away: bool) -> None:
        """Handle a request that the server did not process (RFC 9113, sections 6.8 and 8.7).

        ``going_away``: the cause is a GOAWAY. The upstream connection has released the exchange.
        """
        raise NotImplementedError

    def server_ended(self, exchange: StreamExchange, error: Exception | None) -> None:
        """Handle the loss of the upstream connection, or a stream error that affects only this exchange."""
        raise NotImplementedError

    def flush(self) -> None:
        """Send what a batch of these calls produced."""
        raise NotImplementedError


class Part:
    """A queued piece of a message: data or trailers. The last one has ``end`` set."""

    __slots__ = ("data", "end", "flow_bytes", "trailers")

    def __init__(
        self, data: bytes | bytearray, flow_bytes: int, *, end: bool, trailers: FieldList | None = None
    ) -> None:
        self.data = data
        self.flow_bytes = flow_bytes
        """Its flow-controlled length, in bytes."""
        self.end = end
        self.trailers = trailers


class StreamExchange(Exchange):
    """An exchange on HTTP/2 streams. ``to_server`` and ``to_client`` hold what could not be forwarded yet."""

    def __init__(self, owner: ExchangeOwner, client: Client, client_stream_id: int) -> None:
        super().__init__(client, "h2", owner.now)
        self.pipeline = NO_FILTERS
        self.owner = owner
        self.client_stream_id = client_stream_id
        self.finished = False
        """Whether the exchange has completed or was aborted."""
        self.sent_fields: FieldList | None = None
        """The request's fields for an HTTP/2 server, once they are known."""
        self.no_body = False
        """Whether the request consists of its head alone."""
        self.head_bytes = 0
        """Bytes of memory that the head uses."""
        self.waiting_bytes = 0
        """Bytes in ``to_server`` and ``to_client``."""
        self.counted_bytes = 0
        """Bytes of the exchange that are charged to the memory budget."""
        self.deadline = NEVER
        self.server: Upstream | None = None
        self.server_stream_id = 0
        self.request_forwarded = False
        """Whether all of the request was forwarded."""
        self.replay: ReplayBuffer | None = None
        """The part of the request body that was already sent, kept while the request may be retried."""
        self.stale_connection = False
        """Whether the last attempt was sent on an idle connection that the server had closed already."""
        self.not_processed_count = 0
        """How many times a server returned the request unprocessed."""
        self.to_server: list[Part] = []
        self.to_client: list[Part] = []
        self.reset_code: int | None = None
        """Set if the server has failed within its response. The client's stream is reset after ``to_client``."""
        self.pending_output: Part | None = None
        """Transformed response data that has not been sent to the client yet."""
        self.transform_budget = TURN_BYTES
        """Bytes that may be transformed before yielding to the event loop; -1 while yielding."""

    @property
    def response_received(self) -> bool:
        """Whether the server has sent its whole response, but part of it is still queued for the client."""
        return len(self.to_client) > 0 and self.to_client[-1].end

    @property
    def can_be_resent(self) -> bool:
        """Whether the request can be sent again: all that was sent is stored, and no response has begun."""
        if self.status:
            return False
        return self.no_body or (self.replay is not None and not self.replay.discarded)

    def request_fields(self) -> FieldList:
        """Return the request's fields for an HTTP/2 server, as the filters have left them."""
        if self.sent_fields is None:
            head = self.received
            assert isinstance(head, Http2Request)
            self.sent_fields = head.field_list(self, self.scheme)
        return self.sent_fields

    def rewind(self) -> None:
        """Make the request ready to be sent again."""
        self.request_forwarded = False
        if self.replay is not None:
            self.waiting_bytes += self.replay.size
            self.replay.rewind(self.to_server)

    def admit_trailers(self, trailers: FieldList) -> FieldList | None:
        """Return the request's trailers that the filters allow, if any, and add their size to ``waiting_bytes``."""
        fields = self.pipeline.request_trailers(self, trailers.fields)
        if not fields:
            return None
        allowed = FieldList(fields)
        self.waiting_bytes += allowed.size
        return allowed


def add_data(parts: list[Part], data: bytes | bytearray, flow_bytes: int, *, end: bool) -> None:
    """Append data to the queued parts."""
    last = parts[-1] if parts else None
    if last is None or last.end or (data and len(last.data) + len(data) > COALESCE_BYTES):
        parts.append(Part(data, flow_bytes, end=end))
        return
    if data:
        if not isinstance(last.data, bytearray):
            last.data = bytearray(last.data)
        last.data += data
    last.flow_bytes += flow_bytes
    last.end = end


class ReplayBuffer:
    """The beginning of a request's body, stored up to a limit so that the request can be sent again."""

    __slots__ = ("_limit", "discarded", "parts", "size")

    def __init__(self, limit: int) -> None:
        self.parts: list[Part] = []
        self.discarded = False
        """Set when the body exceeds the limit or a response begins. The request can then no longer be retried."""
        self.size = 0
        """Bytes stored."""
        self._limit = limit

    def add(self, data: bytes | bytearray, *, end: bool, trailers: FieldList | None = None) -> None:
        """Store a piece that was sent."""
        if self.discarded:
            return
        self.size += len(data)
        if self.size > self._limit:
            self.drop()
        elif trailers is not None:
            self.parts.append(Part(data, 0, end=end, trailers=trailers))
        else:
            add_data(self.parts, data, 0, end=end)  # 0: its flow-control credit was already returned

    def drop(self) -> None:
        """Store nothing more: the request will not be sent again."""
        self.discarded = True
        self.size = 0
        if self.parts:
            self.parts = []

    def rewind(self, waiting: list[Part]) -> None:
        """Put the stored parts at the front of the queue."""
        waiting[:0] = self.parts
        self.parts = []
        self.size = 0


def pump(
    exchange: StreamExchange,
    parts: list[Part],
    source: StreamPeer | None,
    source_id: int,
    target: StreamPeer,
    target_id: int,
    replay: ReplayBuffer | None = None,
) -> bool:
    """Send as many parts as flow control allows; return whether the end of the message was sent.

    The sent bytes are acknowledged to ``source``, if there is one.
    """
    while parts:
        part = parts[0]
        if part.trailers is not None:
            parts.pop(0)
            exchange.waiting_bytes -= part.trailers.size
            if replay is not None:
                replay.add(b"", end=True, trailers=part.trailers)
            target.send_trailers(target_id, part.trailers)
            return True
        size = len(part.data)
        if size:
            room = target.sendable_bytes(target_id)
            if room == 0:
                return False
            if 0 < room < size:
                piece = part.data[:room]
                target.send_data(target_id, piece, end=False)
                if replay is not None:
                    replay.add(piece, end=False)
                part.data = part.data[room:]
                exchange.waiting_bytes -= room
                credit = room if room < part.flow_bytes else part.flow_bytes
                part.flow_bytes -= credit
                if source is not None:
                    source.acknowledge(source_id, credit)
                continue
        parts.pop(0)
        exchange.waiting_bytes -= size
        if size or part.end:
            target.send_data(target_id, part.data, end=part.end)
            if replay is not None:
                replay.add(part.data, end=part.end)
        if source is not None:
            source.acknowledge(source_id, part.flow_bytes)
        if part.end:
            return True
    return False
