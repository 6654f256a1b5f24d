"""Upstream connections of HTTP/2, and the exchanges on them: requests are sent to the app or to an instance.

Clients may share an upstream connection. An exchange's parts move on at the pace of their receiver.
"""

from __future__ import annotations

from collections.abc import Callable
from time import monotonic
from typing import Final

from h2.errors import ErrorCodes

from proxy.errors import ProxyError
from proxy.http.client import Client
from proxy.http.exchange import Exchange
from proxy.http.h2.endpoint import SETTINGS_TIMEOUT_S, Http2Endpoint
from proxy.http.h2.errors import StreamError
from proxy.http.h2.events import (
    DataReceived,
    Event,
    GoAwayReceived,
    ResponseReceived,
    SettingsReceived,
    StreamReset,
    TrailersReceived,
    WindowUpdated,
)
from proxy.http.h2.fields import FieldList
from proxy.http.options import HEAD_BYTES_MAX
from proxy.http.pipeline import NO_FILTERS
from proxy.http.timeouts import NEVER
from proxy.net.channel import NO_PEER, Channel

JOINED_BYTES: Final = 16 * 1024
"""Small pieces are joined up to this size: thousands of single bytes would otherwise be as many objects."""
STREAMS_BEFORE_SETTINGS: Final = 8
"""Streams that are opened before the server's SETTINGS tell its limit. RFC 9113 (section 6.5.2) wants that to be 100
or more, but some apps take fewer."""


class ExchangeOwner:
    """The downstream connection of an exchange, as its upstream connection calls it."""

    now: float = 0.0
    """The time of the current batch of events, by ``time.monotonic`` as all event loops have it."""

    def response_began(self, exchange: StreamExchange, event: ResponseReceived) -> None:
        """Take the head of a response, or of an informational one before it."""
        raise NotImplementedError

    def response_data(self, exchange: StreamExchange, data: bytes, flow: int, *, end: bool) -> None:
        """Take a part of the response's body, which costs ``flow`` bytes of the upstream connection's window."""
        raise NotImplementedError

    def response_trailers(self, exchange: StreamExchange, message: FieldList) -> None:
        """Take the trailers that end the response."""
        raise NotImplementedError

    def server_writable(self, exchange: StreamExchange) -> None:
        """Send more of the request: the server takes more."""
        raise NotImplementedError

    def server_reset(self, exchange: StreamExchange, code: ErrorCodes | int) -> None:
        """Handle a reset by the server, whose connection has released the exchange."""
        raise NotImplementedError

    def not_processed(self, exchange: StreamExchange, *, going_away: bool) -> None:
        """Handle a request that the server did not process (RFC 9113, sections 6.8 and 8.7), be it because it is
        ``going_away``. The upstream connection has released the exchange."""
        raise NotImplementedError

    def server_ended(self, exchange: StreamExchange, error: Exception | None) -> None:
        """Handle the loss of the upstream connection, or a stream error, which ends this stream alone."""
        raise NotImplementedError

    def flush(self) -> None:
        """Send what a batch of these calls produced."""
        raise NotImplementedError


class Part:
    """A piece of a message that waits to be sent: data, or trailers. The last one has ``end`` set."""

    __slots__ = ("data", "end", "flow", "trailers")

    def __init__(self, data: bytes | bytearray, flow: int, *, end: bool, trailers: FieldList | None = None) -> None:
        self.data = data
        self.flow = flow
        """Its cost in the sender's window, in bytes."""
        self.end = end
        self.trailers = trailers


class StreamExchange(Exchange):
    """An exchange on HTTP/2 streams. ``to_server`` and ``to_client`` hold what could not be sent on yet."""

    def __init__(self, owner: ExchangeOwner, client: Client, client_stream_id: int) -> None:
        super().__init__(client, "h2", owner.now)
        self.pipeline = NO_FILTERS
        self.owner = owner
        self.client_stream_id = client_stream_id
        self.over = False
        """Whether the exchange has ended, one way or another."""
        self.sent_fields: FieldList | None = None
        """The request's fields as they are sent on."""
        self.no_body = False
        """Whether the request consists of its head alone."""
        self.head_bytes = 0
        """Bytes of memory that the head takes."""
        self.waiting_bytes = 0
        """Bytes in ``to_server`` and ``to_client``."""
        self.counted_bytes = 0
        """Bytes of the exchange that the memory budget counts."""
        self.deadline = NEVER
        self.server: Http2UpstreamConnection | None = None
        self.server_stream_id = 0
        self.request_ended = False
        """Whether all of the request was sent on."""
        self.replay: ReplayBuffer | None = None
        """What was sent of the request's body, while the request may have to be sent again."""
        self.stale_connection = False
        """Whether the last attempt was sent on an idle connection that the server had closed already."""
        self.not_processed_count = 0
        """How often a server did not process the request."""
        self.to_server: list[Part] = []
        self.to_client: list[Part] = []

    @property
    def response_received(self) -> bool:
        """Whether the server has sent all of its response, some of which waits for the client."""
        return len(self.to_client) > 0 and self.to_client[-1].end

    @property
    def can_be_resent(self) -> bool:
        """Whether the request can be sent again: all that was sent is stored, and no response has begun."""
        if self.status:
            return False
        return self.no_body or (self.replay is not None and not self.replay.spent)

    def rewind(self) -> None:
        """Make the request ready to be sent again."""
        self.request_ended = False
        if self.replay is not None:
            self.waiting_bytes += self.replay.size
            self.replay.rewind(self.to_server)


def add_data(parts: list[Part], data: bytes | bytearray, flow: int, *, end: bool) -> None:
    """Append data to the parts that wait."""
    last = parts[-1] if parts else None
    if last is None or last.end or (data and len(last.data) + len(data) > JOINED_BYTES):
        parts.append(Part(data, flow, end=end))
        return
    if data:
        if not isinstance(last.data, bytearray):
            last.data = bytearray(last.data)
        last.data += data
    last.flow += flow
    last.end = end


class ReplayBuffer:
    """The beginning of a request's body, stored up to a limit so that the request can be sent again."""

    __slots__ = ("_limit", "parts", "size", "spent")

    def __init__(self, limit: int) -> None:
        self.parts: list[Part] = []
        self.spent = False
        """True once more was sent than is stored, or a response has begun: the request cannot be sent again."""
        self.size = 0
        """Bytes stored."""
        self._limit = limit

    def add(self, data: bytes | bytearray, *, end: bool, trailers: FieldList | None = None) -> None:
        """Store a piece that was sent."""
        if self.spent:
            return
        self.size += len(data)
        if self.size > self._limit:
            self.drop()
        elif trailers is not None:
            self.parts.append(Part(data, 0, end=end, trailers=trailers))
        else:
            add_data(self.parts, data, 0, end=end)  # 0: its window was given back when it was sent

    def drop(self) -> None:
        """Store nothing more: the request will not be sent again."""
        self.spent = True
        self.size = 0
        if self.parts:
            self.parts = []

    def rewind(self, waiting: list[Part]) -> None:
        """Put the stored parts before those that wait."""
        waiting[:0] = self.parts
        self.parts = []
        self.size = 0


def pump(
    exchange: StreamExchange,
    parts: list[Part],
    source: Http2Endpoint | None,
    source_id: int,
    target: Http2Endpoint,
    target_id: int,
    replay: ReplayBuffer | None = None,
) -> bool:
    """Send the parts that the target's windows and channel take; return whether the message's end was sent.

    What was sent is acknowledged to the source, unless that is None.
    """
    while parts:
        part = parts[0]
        if part.trailers is not None:
            parts.pop(0)
            exchange.waiting_bytes -= part.trailers.size
            if replay is not None:
                replay.add(b"", end=True, trailers=part.trailers)
            target.send_fields(target_id, part.trailers, end=True)
            return True
        size = len(part.data)
        if size:
            room = target.room(target_id)
            if target.full or room == 0:
                return False
            if 0 < room < size:
                piece = part.data[:room]
                target.send_data(target_id, piece, end=False)
                if replay is not None:
                    replay.add(piece, end=False)
                part.data = part.data[room:]
                exchange.waiting_bytes -= room
                given = room if room < part.flow else part.flow
                part.flow -= given
                if source is not None:
                    source.acknowledge(source_id, given)
                continue
        parts.pop(0)
        exchange.waiting_bytes -= size
        if size or part.end:
            target.send_data(target_id, part.data, end=part.end)
            if replay is not None:
                replay.add(part.data, end=part.end)
        if source is not None:
            source.acknowledge(source_id, part.flow)
        if part.end:
            return True
    return False


def _ignore_end(connection: Http2UpstreamConnection, error: Exception | None) -> None:
    """Callback of a connection whose end was reported."""


class Http2UpstreamConnection:
    """A connection to a server, with the exchanges on it. ``on_end`` is called once, when it takes no more
    requests."""

    def __init__(
        self,
        *,
        linger_s: float,
        on_end: Callable[[Http2UpstreamConnection, Exception | None], None],
        on_settings: Callable[[], None] | None = None,
        settings_timeout_s: float = SETTINGS_TIMEOUT_S,
        streams_before_settings: int = STREAMS_BEFORE_SETTINGS,
        list_bytes_max: int = HEAD_BYTES_MAX,
    ) -> None:
        """``on_settings`` is called once, when the server's SETTINGS are known."""
        self.exchanges: dict[int, StreamExchange] = {}
        """By stream id."""
        self.going_away = False
        """No more streams are opened; the connection ends with the last one."""
        self.received_any = False
        """Whether the server has sent anything."""
        self.settings_known = False
        """Whether the server's SETTINGS tell how many streams it takes."""
        self.idle_since = 0.0
        """When the last exchange ended, by the loop's clock; 0.0 before that."""
        self._end_reported = False
        self._refuses = False
        """The server refused a stream: no other is opened until one has ended."""
        self._windows_grew = False
        """The connection's window or the initial window changed: after the batch every exchange is tried once."""
        self._streams_before_settings = streams_before_settings
        self._on_end = on_end
        self._on_settings = on_settings
        self._now = 0.0
        self.endpoint = Http2Endpoint(
            client=True,
            linger_s=linger_s,
            list_bytes_max=list_bytes_max,
            settings_timeout_s=settings_timeout_s,
            on_events=self._events,
            on_end=self._ended,
            on_writable=self._writable,
        )

    def attach(self, channel: Channel) -> None:
        """Use this channel."""
        self.endpoint.channel = channel
        channel.peer = self.endpoint
        self.endpoint.flush()

    @property
    def attached(self) -> bool:
        """Whether the connection has a channel yet."""
        return self.endpoint.channel is not NO_PEER

    @property
    def closed(self) -> bool:
        """Whether the connection is closed."""
        return self.endpoint.closed

    @property
    def full(self) -> bool:
        """Whether the server takes no further stream for now."""
        count = len(self.exchanges)
        if count >= self.endpoint.core.peer_streams_max or self._refuses:
            return True
        return not self.settings_known and count >= self._streams_before_settings

    @property
    def takes_none(self) -> bool:
        """Whether the server takes no streams at all, so that a further connection would be of no use."""
        return self.settings_known and not (self.closed or self.going_away or self.endpoint.core.peer_streams_max)

    @property
    def takes_requests(self) -> bool:
        """Whether a request can be sent now."""
        return not (self.endpoint.closed or self.going_away or self.full)

    def open(self, exchange: StreamExchange, fields: FieldList, *, end: bool) -> bool:
        """Open a stream with the request's fields; return False when no stream can be opened any more."""
        stream_id = self.endpoint.core.open()
        if not stream_id:  # the ids are used up
            self.going_away = True
            return False
        exchange.server, exchange.server_stream_id = self, stream_id
        self.exchanges[stream_id] = exchange
        if self.endpoint.send_fields(stream_id, fields, end=end):
            return True
        self.release(exchange)
        return False

    def release(self, exchange: StreamExchange, code: ErrorCodes | int | None = None) -> None:
        """Release an exchange; with ``code`` its stream is reset."""
        stream_id = exchange.server_stream_id
        if exchange.server is not self:
            return
        del self.exchanges[stream_id]
        exchange.server = None
        self._refuses = False
        for part in exchange.to_client:
            self.endpoint.acknowledge(stream_id, part.flow)
        if code is not None:
            self.endpoint.reset(stream_id, code)
        if not self.exchanges:
            self.idle_since = exchange.owner.now

    def flush(self) -> None:
        """Send what was produced; end the connection after its last stream if it is to end."""
        self.endpoint.flush()
        if self.going_away and not self.exchanges and self.attached:
            self.endpoint.close()
            self._report_end(None)

    def drain(self) -> None:
        """Open no more streams; end with the last one."""
        self.going_away = True
        self.flush()

    def cut(self, error: Exception | None = None) -> None:
        """Drop the connection at once and report it to the owners of its exchanges."""
        if not self.endpoint.closed:
            self.endpoint.cut(error)
            self._ended(self.endpoint, error)

    # Events

    def _events(self, endpoint: Http2Endpoint, events: list[Event]) -> None:
        self.received_any = True
        now = self._now = monotonic()
        owners: set[ExchangeOwner] = set()
        owner: ExchangeOwner | None = None
        exchange: StreamExchange | None = None
        for event in events:
            stream_id = event.stream_id
            if not stream_id:
                self._connection_event(event, owners)
                continue
            # Events in a row mostly concern one exchange.
            if exchange is None or exchange.server_stream_id != stream_id or exchange.server is not self:
                exchange = self.exchanges.get(stream_id)
            if exchange is not None:
                if exchange.owner is not owner:
                    owner = exchange.owner
                    owner.now = now
                    owners.add(owner)
                self._stream_event(exchange, event)
            elif isinstance(event, DataReceived):
                endpoint.acknowledge(stream_id, event.flow)
        if self._windows_grew:
            self._windows_grew = False
            self._send_more(owners)
        for each in owners:
            each.flush()
        self.flush()

    def _stream_event(self, exchange: StreamExchange, event: Event) -> None:
        owner = exchange.owner
        if isinstance(event, DataReceived):
            owner.response_data(exchange, event.data, event.flow, end=event.end)
        elif isinstance(event, ResponseReceived):
            owner.response_began(exchange, event)
        elif isinstance(event, WindowUpdated):
            owner.server_writable(exchange)
        elif isinstance(event, TrailersReceived):
            owner.response_trailers(exchange, event.message)
        elif isinstance(event, StreamReset):
            self.release(exchange)
            if event.text:
                owner.server_ended(exchange, StreamError(ErrorCodes(event.code), event.text))
            elif event.code == ErrorCodes.REFUSED_STREAM:
                self._refuses = len(self.exchanges) > 0
                owner.not_processed(exchange, going_away=False)
            else:
                owner.server_reset(exchange, event.code)

    def _connection_event(self, event: Event, owners: set[ExchangeOwner]) -> None:
        if isinstance(event, WindowUpdated):
            self._windows_grew = True
        elif isinstance(event, GoAwayReceived):
            self.going_away = True
            for each in [x for stream_id, x in self.exchanges.items() if stream_id > event.last_stream_id]:
                each.owner.now = self._now
                owners.add(each.owner)
                self.release(each)
                each.owner.not_processed(each, going_away=True)
        elif not self.endpoint.count_control_frame():
            self.cut(ProxyError("makes us answer but reads nothing"))
        elif isinstance(event, SettingsReceived):
            self.settings_known = True
            if event.windows:
                self._windows_grew = True
            on_settings, self._on_settings = self._on_settings, None
            if on_settings is not None:
                on_settings()

    def _send_more(self, owners: set[ExchangeOwner]) -> None:
        for exchange in list(self.exchanges.values()):
            if exchange.to_server:
                exchange.owner.now = self._now
                owners.add(exchange.owner)
                exchange.owner.server_writable(exchange)

    def _writable(self, endpoint: Http2Endpoint) -> None:
        self._now = monotonic()
        owners: set[ExchangeOwner] = set()
        self._send_more(owners)
        for owner in owners:
            owner.flush()
        self.flush()

    def _ended(self, endpoint: Http2Endpoint, error: Exception | None) -> None:
        self.going_away = True
        self._report_end(error)
        exchanges = list(self.exchanges.values())
        self.exchanges.clear()
        for exchange in exchanges:
            exchange.server = None
        for exchange in exchanges:
            exchange.owner.server_ended(exchange, error)
        for owner in {exchange.owner for exchange in exchanges}:
            owner.flush()

    def _report_end(self, error: Exception | None) -> None:
        if not self._end_reported:
            self._end_reported = True
            self._on_settings = None
            on_end, self._on_end = self._on_end, _ignore_end  # the callback may refer to this object
            on_end(self, error)
