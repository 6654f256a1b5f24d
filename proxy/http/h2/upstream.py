# mypy: disable-error-code="explicit-override"
"""Upstream HTTP/2 connections, on which requests are sent to the app or to an instance. Clients may share one."""

from collections.abc import Callable
from time import monotonic
from typing import Final

from h2.errors import ErrorCodes

from proxy.errors import ProxyError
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
from proxy.http.h2.exchange import ExchangeOwner, StreamExchange, Upstream
from proxy.http.h2.fields import FieldList
from proxy.http.h2.flood_guard import SentResets
from proxy.http.options import HEAD_BYTES_MAX
from proxy.mux.core import set_calls
from proxy.net.channel import NO_PEER, Channel
from proxy.net.memory_budget import MemoryBudget

STREAMS_BEFORE_SETTINGS: Final = 8
"""How many streams may be opened before the server's SETTINGS specify its limit.

RFC 9113 (section 6.5.2) recommends a limit of 100 or more, but some apps allow fewer.
"""


def _ignore_end(connection: Http2UpstreamConnection, error: Exception | None) -> None:
    """Replaces ``on_end`` after the end of the connection has been reported."""


class Http2UpstreamConnection(Upstream):
    """A connection to a server, with the exchanges on it.

    ``on_end`` is called once, when the connection stops accepting requests.

    It passes through these phases, and can skip any before the last:

    - Not `attached`: it has no channel yet. Requests can be opened, and their frames wait.
    - Attached, until ``settings_known``: as before, only ``streams_before_settings`` streams may be open.
    - Ready: the server's limit on streams applies. ``_stream_refused`` makes it `full` until a stream ends.
    - ``going_away``: it accepts no requests, and closes after the open ones. The flag is never cleared.
    - Ended: it is `closed`, ``going_away`` and ``_end_reported`` are set, and no exchange is left.

    ``received_any`` is never cleared either. ``_windows_grew`` is set only while a batch of events is handled.
    """

    def __init__(
        self,
        *,
        on_end: Callable[[Http2UpstreamConnection, Exception | None], None],
        on_settings: Callable[[], None] | None = None,
        settings_timeout_s: float = SETTINGS_TIMEOUT_S,
        streams_before_settings: int = STREAMS_BEFORE_SETTINGS,
        list_bytes_max: int = HEAD_BYTES_MAX,
        memory: MemoryBudget | None = None,
    ) -> None:
        """``on_settings`` is called once, when the server's SETTINGS are known. Windows grow within ``memory``."""
        self.exchanges: dict[int, StreamExchange] = {}
        """By stream id."""
        self.going_away = False
        """No more streams are opened, and the connection closes when its last stream ends."""
        self.received_any = False
        """Whether the server has sent anything."""
        self.settings_known = False
        """Whether the server's SETTINGS, and so its stream limit, are known."""
        self.idle_since = 0.0
        """When the last exchange ended, by the loop's clock; 0.0 before that."""
        self.failure = ""
        """The error that ended the connection, if one did."""
        self._end_reported = False
        self._resets = SentResets()
        self._stream_refused = False
        """The server refused a stream, so no new stream is opened until an existing one ends."""
        self._windows_grew = False
        """Whether a window that affects all streams has changed, so that each tries to send after this batch."""
        self._streams_before_settings = streams_before_settings
        self._on_end = on_end
        self._on_settings = on_settings
        self._now = 0.0
        self.endpoint = Http2Endpoint(
            client=True,
            list_bytes_max=list_bytes_max,
            settings_timeout_s=settings_timeout_s,
            memory=memory,
            on_events=self._handle_events,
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
        """Whether the server currently accepts no further streams."""
        count = len(self.exchanges)
        if count >= self.endpoint.core.peer_streams_max or self._stream_refused:
            return True
        return not self.settings_known and count >= self._streams_before_settings

    @property
    def allows_no_streams(self) -> bool:
        """Whether the server allows no streams at all, so that a further connection would be of no use."""
        return self.settings_known and not (self.closed or self.going_away or self.endpoint.core.peer_streams_max)

    @property
    def accepts_requests(self) -> bool:
        """Whether a request can be sent now."""
        return not (self.endpoint.closed or self.going_away or self.full)

    @property
    def has_many_resets(self) -> bool:
        """Whether further requests need another connection, so that their cancellation cannot end this one."""
        return self._resets.risks_disconnection(len(self.exchanges))

    @property
    def has_many_resets_for_app(self) -> bool:
        """Like `has_many_resets`, if the server is known to be no sidecar."""
        return self._resets.risks_disconnection_by_app(len(self.exchanges))

    # Upstream

    def sendable_bytes(self, stream_id: int) -> int:
        return self.endpoint.sendable_bytes(stream_id)

    def send_data(self, stream_id: int, data: bytes | bytearray, *, end: bool) -> None:
        self.endpoint.send_data(stream_id, data, end=end)

    def try_send_data(self, stream_id: int, data: bytes, *, end: bool) -> bool:
        return self.endpoint.try_send_data(stream_id, data, end=end)

    def send_trailers(self, stream_id: int, trailers: FieldList) -> None:
        self.endpoint.send_trailers(stream_id, trailers)

    def acknowledge(self, stream_id: int, size: int) -> None:
        self.endpoint.acknowledge(stream_id, size)

    def grow_stream_window(self, stream_id: int) -> None:
        self.endpoint.grow_stream_window(stream_id)

    def has_implied_credit(self, stream_id: int) -> bool:
        return self.endpoint.has_implied_credit(stream_id)

    def open(self, exchange: StreamExchange) -> bool:
        stream_id = self.endpoint.core.open()
        if not stream_id:  # the ids are used up
            self.going_away = True
            return False
        exchange.server, exchange.server_stream_id = self, stream_id
        self.exchanges[stream_id] = exchange
        self._resets.stream_opened()
        set_calls(self.endpoint.channel, len(self.exchanges))
        if self.endpoint.send_fields(stream_id, exchange.request_fields(), end=exchange.no_body):
            return True
        self.release(exchange)
        return False

    def release(self, exchange: StreamExchange, code: ErrorCodes | int | None = None) -> None:
        stream_id = exchange.server_stream_id
        if exchange.server is not self:
            return
        del self.exchanges[stream_id]
        set_calls(self.endpoint.channel, len(self.exchanges))
        exchange.server = None
        self._stream_refused = False
        for part in exchange.to_client:
            self.endpoint.acknowledge(stream_id, part.flow_bytes)
        self.endpoint.stream_ended(stream_id)
        if code is not None:
            self.endpoint.reset(stream_id, code)
            self._resets.record(monotonic(), is_answered=exchange.status != 0)
        if not self.exchanges:
            self.idle_since = exchange.owner.now

    def flush(self) -> None:
        """Send pending output; close a draining connection after its last stream."""
        self.endpoint.flush()
        if self.going_away and not self.exchanges and self.attached:
            self.endpoint.close()
            self._report_end(None)

    def drain(self) -> None:
        """Open no more streams, and close when the last stream ends."""
        self.going_away = True
        self.flush()

    def terminate(self, error: Exception | None = None) -> None:
        """Drop the connection immediately and report it to the owners of its exchanges."""
        if not self.endpoint.closed:
            self.endpoint.terminate(error)
            self._ended(self.endpoint, error)

    # Events

    def _handle_events(self, endpoint: Http2Endpoint, events: list[Event]) -> None:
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
            # Consecutive events usually belong to the same exchange.
            if exchange is None or exchange.server_stream_id != stream_id or exchange.server is not self:
                exchange = self.exchanges.get(stream_id)
            if exchange is not None:
                if exchange.owner is not owner:
                    owner = exchange.owner
                    owner.now = now
                    owners.add(owner)
                self._stream_event(exchange, event)
            elif isinstance(event, DataReceived):
                endpoint.acknowledge(stream_id, event.flow_bytes)
        if self._windows_grew:
            self._windows_grew = False
            self._send_more(owners)
        for item in owners:
            item.flush()
        self.flush()

    def _stream_event(self, exchange: StreamExchange, event: Event) -> None:
        owner = exchange.owner
        if isinstance(event, DataReceived):
            owner.response_data(exchange, event.data, event.flow_bytes, end=event.end)
        elif isinstance(event, ResponseReceived):
            owner.response_began(exchange, event.status, event.message.forwarded, end=event.end)
        elif isinstance(event, WindowUpdated):
            owner.server_writable(exchange)
        elif isinstance(event, TrailersReceived):
            owner.response_trailers(exchange, event.message.forwarded)
        elif isinstance(event, StreamReset):
            self.release(exchange)
            if event.text:
                owner.server_ended(exchange, StreamError(ErrorCodes(event.code), event.text))
            elif event.code == ErrorCodes.REFUSED_STREAM:
                self._stream_refused = len(self.exchanges) > 0
                owner.not_processed(exchange, going_away=False)
            else:
                owner.server_reset(exchange, event.code)

    def _connection_event(self, event: Event, owners: set[ExchangeOwner]) -> None:
        if isinstance(event, WindowUpdated):
            self._windows_grew = True
        elif isinstance(event, GoAwayReceived):
            self.going_away = True
            for item in [x for stream_id, x in self.exchanges.items() if stream_id > event.last_stream_id]:
                item.owner.now = self._now
                owners.add(item.owner)
                self.release(item)
                item.owner.not_processed(item, going_away=True)
        elif not self.endpoint.count_control_frame():
            self.terminate(ProxyError("is not reading the replies to its frames"))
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
            self.failure = str(error) if error is not None else ""
            self._on_settings = None
            on_end, self._on_end = self._on_end, _ignore_end  # break a possible reference cycle
            on_end(self, error)
