"""One end of an HTTP/2 connection (RFC 9113) without I/O: received bytes become events, and calls become bytes to
send.

It implements only what a proxy needs: no push, no priorities, no upgrade from HTTP/1.1. A protocol error by the peer
ends the stream or the connection, as the RFC specifies.

``tests/security/test_http2_conformance.py`` goes through the RFC's rules; ``tests/property/test_http2_core.py``
compares this module with the ``h2`` package.
"""

from typing import Final

from h2.errors import ErrorCodes

from proxy.http.h2.errors import Http2Error, StreamError, malformed
from proxy.http.h2.events import (
    DataReceived,
    Event,
    GoAwayReceived,
    PingAcknowledged,
    PingReceived,
    RequestReceived,
    ResponseReceived,
    SettingsReceived,
    StreamReset,
    TrailersReceived,
    WindowUpdated,
)
from proxy.http.h2.fields import FieldList
from proxy.http.h2.frame_sender import PING_PAYLOAD, FrameSender
from proxy.http.h2.frames import (
    ACK,
    CONNECT_PROTOCOL,
    CONTINUATION,
    DATA,
    ENABLE_PUSH,
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES_MAX,
    FRAME_SIZE,
    FRAME_SIZE_MAX,
    GOAWAY,
    HEADERS,
    INITIAL_WINDOW,
    PADDED,
    PING,
    PREFACE,
    PRIORITIZED,
    PRIORITY,
    PUSH_PROMISE,
    RST_STREAM,
    SETTINGS,
    STREAM_ID_MAX,
    STREAMS_MAX,
    TABLE_SIZE,
    WINDOW_UPDATE,
    check_dependency,
    frame_size_error,
    goaway,
    protocol_error,
    uint32_at,
    without_padding,
)
from proxy.http.h2.hpack import Decoder
from proxy.http.h2.request import read_request
from proxy.http.h2.streams import WINDOW_MAX, Stream

BLOCK_FRAMES_MAX: Final = 64
"""Maximum number of frames that one header block may span."""
BLOCK_BYTES_MAX: Final = 128 * 1024
"""Maximum size of an encoded header block: twice the limit of the decoded field list."""
REFUSED_STREAMS_MAX: Final = 1000
"""How many streams may be refused for exceeding our limit before the connection ends with ENHANCE_YOUR_CALM."""
INFORMATIONAL_MAX: Final = 100
"""Informational responses allowed for one request; no flow-control window limits them."""
_WAKE_UP_PAYLOAD: Final = b"finished"
"""Payload of the PING that wakes up curl after an upload. Its acknowledgement is ignored."""


class Http2Core(FrameSender):
    """One end of an HTTP/2 connection. :meth:`take_output` returns what it has to send."""

    def __init__(self, *, client: bool, streams_max: int, stream_window: int, list_bytes_max: int) -> None:
        """Set the limits that apply to the peer.

        ``streams_max`` is the maximum number of concurrent streams. ``stream_window`` is each stream's receive
        window; the connection's window is their sum. ``list_bytes_max`` is the maximum size of a field list.
        """
        super().__init__(
            client=client, streams_max=streams_max, stream_window=stream_window, list_bytes_max=list_bytes_max
        )
        self._refused_streams = 0
        self.idle_frames = 0
        """Received frames that carry neither fields nor data."""
        self._settings_acknowledged = False
        """Whether the peer has acknowledged our SETTINGS."""
        self._settings_received = False
        """Whether the peer has sent its SETTINGS."""
        self.last_stream_id = 0
        """The newest stream that the peer opened."""
        self._decoder = Decoder(list_bytes_max)
        self._partial_frame = b""
        """Received bytes of a frame that is not complete."""
        self._preface = b"" if client else PREFACE
        """The part of the client preface that has not arrived yet."""
        self._fragments: list[bytes] = []
        """The fragments of an incomplete header block."""
        self._block_bytes = 0
        self._block_id = 0
        self._block_flags = 0

    @property
    def settings_exchanged(self) -> bool:
        """Whether SETTINGS were exchanged and ours acknowledged (section 6.5.3)."""
        return self._settings_received and self._settings_acknowledged

    def receive(self, data: bytes) -> list[Event]:
        """Return the events that ``data`` completes.

        Raises :class:`Http2Error` when the connection has to end: :meth:`take_output` then returns the GOAWAY with
        the reason, and nothing more may be received.
        """
        events: list[Event] = []
        try:
            if self._preface:
                data = self._consume_preface(data)
            if self._partial_frame:
                data = self._partial_frame + data
                self._partial_frame = b""
            at = 0
            available = len(data)
            while available - at >= 9:
                if not self._settings_received:
                    _check_first_frame(data[at : at + 9])
                size = (data[at] << 16) | (data[at + 1] << 8) | data[at + 2]
                if size > FRAME_BYTES_MAX:
                    raise frame_size_error(f"a frame of {size} bytes exceeds the limit of {FRAME_BYTES_MAX}")
                start = at + 9
                if available - start < size:
                    break
                stream_id = uint32_at(data, at + 5) & STREAM_ID_MAX
                kind, flags = data[at + 3], data[at + 4]
                at = start + size
                try:
                    self._on_frame(kind, flags, stream_id, data[start:at], events)
                except StreamError as error:
                    self._fail_stream(kind, stream_id, size, error, events)
            if at < available:
                self._partial_frame = data[at:]
        except Http2Error as error:
            self._partial_frame = b""
            self._fragments = []
            self._out.append(goaway(self.last_stream_id, error.code))
            raise
        return events

    def _consume_preface(self, data: bytes) -> bytes:
        expected = self._preface[: len(data)]
        if data[: len(expected)] != expected:
            raise protocol_error("not HTTP/2: invalid connection preface")
        self._preface = self._preface[len(expected) :]
        return data[len(expected) :]

    def _on_frame(self, kind: int, flags: int, stream_id: int, payload: bytes, events: list[Event]) -> None:
        """Dispatch a frame by its type."""
        if self._block_id and (kind != CONTINUATION or stream_id != self._block_id):
            raise protocol_error("a frame within a header block")
        if kind == DATA:
            self._on_data(flags, stream_id, payload, events)
            return
        if kind == HEADERS:
            self.payload_frames += 1
            self._on_headers(flags, stream_id, payload, events)
            return
        self.idle_frames += 1
        if kind == WINDOW_UPDATE:
            self._on_window_update(stream_id, payload, events)
        elif kind == CONTINUATION:
            if not self._block_id:
                raise protocol_error("CONTINUATION outside a header block")
            self._on_continuation(flags, payload, events)
        elif kind == RST_STREAM:
            self._on_reset(stream_id, payload, events)
        elif kind == PRIORITY:
            self._on_priority(stream_id, payload)
        elif kind == PUSH_PROMISE:
            raise protocol_error("PUSH_PROMISE, though push is disabled")
        elif kind in (SETTINGS, PING, GOAWAY):
            if stream_id:
                raise protocol_error("SETTINGS, PING or GOAWAY on a stream")
            if kind == SETTINGS:
                self._on_settings(flags, payload, events)
            elif kind == PING:
                self._on_ping(flags, payload, events)
            elif len(payload) < 8:
                raise frame_size_error("GOAWAY is shorter than 8 bytes")
            else:
                events.append(GoAwayReceived(uint32_at(payload, 0) & STREAM_ID_MAX))
        # Unknown frame types are ignored (section 5.5).

    def _fail_stream(self, kind: int, stream_id: int, size: int, error: StreamError, events: list[Event]) -> None:
        """Reset only the stream affected by a stream error (section 5.4.2)."""
        if kind == DATA:
            self._replenish_connection_window(size)
        events.append(StreamReset(stream_id, error.code, str(error)))
        self._send_reset(stream_id, error.code)

    # Streams

    def _is_idle(self, stream_id: int) -> bool:
        """Whether a stream was never opened. Clients open odd ids; push, which would open even ones, is disabled."""
        if self._client:
            return not stream_id & 1 or stream_id >= self._next_id
        return not stream_id & 1 or stream_id > self.last_stream_id

    def _on_data(self, flags: int, stream_id: int, payload: bytes, events: list[Event]) -> None:
        flow_bytes = len(payload)
        if not stream_id:
            raise protocol_error("DATA without a stream")
        data = without_padding(payload) if flags & PADDED else payload
        self._window.consume(flow_bytes)
        stream = self._streams.get(stream_id)
        if stream is None or stream.end_received:
            if stream is None and self._is_idle(stream_id):
                raise protocol_error("DATA on an idle stream")
            # The frame was in flight when the stream was reset, or it violates the protocol. Either way, drop it.
            self._replenish_connection_window(flow_bytes)
            self._reset_closed_stream(stream_id, events)
            return
        stream.consume(flow_bytes)
        if not stream.head_received:
            raise malformed("DATA before a response")
        end = flags & END_STREAM != 0
        if data or end:
            self.payload_frames += 1
            self.data_bytes += len(data)
        else:
            self.idle_frames += 1
        stream.count(len(data), end=end)
        if end:
            self._end_received(stream)
        events.append(DataReceived(stream_id, data, flow_bytes, end=end))

    def _reset_closed_stream(self, stream_id: int, events: list[Event]) -> None:
        """Reset a stream that received frames after its end, unless we have already reset it (section 5.1)."""
        if stream_id in self._streams:
            events.append(StreamReset(stream_id, ErrorCodes.STREAM_CLOSED, "a frame on a half-closed stream"))
        elif self._resets.by_us(stream_id):
            return
        self._send_reset(stream_id, ErrorCodes.STREAM_CLOSED)

    def _end_received(self, stream: Stream) -> None:
        stream.end_received = True
        if stream.end_sent:
            self._remove_stream(stream.id)
            if not self._client:
                # curl 7.88 notices that it has the whole response only when a frame arrives after its upload.
                self._frame(PING, 0, 0, _WAKE_UP_PAYLOAD)

    def _on_headers(self, flags: int, stream_id: int, payload: bytes, events: list[Event]) -> None:
        if not stream_id:
            raise protocol_error("HEADERS without a stream")
        if flags & (PADDED | PRIORITIZED):
            if flags & PADDED:
                payload = without_padding(payload)
            if flags & PRIORITIZED:
                if len(payload) < 5:
                    raise frame_size_error("HEADERS has a truncated priority field")
                check_dependency(stream_id, payload)
                payload = payload[5:]
        if flags & END_HEADERS:
            self._on_header_block(flags & END_STREAM != 0, stream_id, payload, events)
        else:
            self._block_id = stream_id
            self._block_flags = flags
            self._fragments = [payload]
            self._block_bytes = len(payload)

    def _on_continuation(self, flags: int, payload: bytes, events: list[Event]) -> None:
        self._fragments.append(payload)
        self._block_bytes += len(payload)
        if len(self._fragments) > BLOCK_FRAMES_MAX or self._block_bytes > BLOCK_BYTES_MAX:
            raise Http2Error(ErrorCodes.ENHANCE_YOUR_CALM, "a header block is too long")
        if flags & END_HEADERS:
            stream_id, block = self._block_id, b"".join(self._fragments)
            self._block_id = 0
            self._fragments = []
            self._on_header_block(self._block_flags & END_STREAM != 0, stream_id, block, events)

    def _on_header_block(self, end: bool, stream_id: int, block: bytes, events: list[Event]) -> None:
        message = self._decoder.read(block)  # even if it is discarded: any block may change the HPACK table
        if not self._client and stream_id & 1 and stream_id > self.last_stream_id:
            self._on_request(end, stream_id, message, events)
            return
        stream = self._streams.get(stream_id)
        if stream is None:
            if self._is_idle(stream_id):
                raise protocol_error("HEADERS on a stream that the peer cannot open")
            if not self._resets.has(stream_id):
                raise Http2Error(ErrorCodes.STREAM_CLOSED, "HEADERS on a closed stream")
            self._reset_closed_stream(stream_id, events)
        elif stream.end_received:
            self._reset_closed_stream(stream_id, events)
        elif stream.head_received:
            message.check_trailers()
            if not end:
                raise malformed("trailers that do not end the stream")
            stream.count(0, end=True)
            self._end_received(stream)
            events.append(TrailersReceived(stream_id, message))
        else:
            self._on_response(end, stream, message, events)

    def _on_request(self, end: bool, stream_id: int, message: FieldList, events: list[Event]) -> None:
        self.last_stream_id = stream_id
        if len(self._streams) >= self._streams_max:
            self._refused_streams += 1
            if self._refused_streams > REFUSED_STREAMS_MAX:
                raise Http2Error(ErrorCodes.ENHANCE_YOUR_CALM, f"more than {self._streams_max} streams")
            self._send_reset(stream_id, ErrorCodes.REFUSED_STREAM)
            return
        head = read_request(message)
        stream = Stream(stream_id, self._stream_window, self._peer_window)
        stream.head_received = True
        stream.end_received = end
        stream.expect(head.length, end=end)
        self._streams[stream_id] = stream
        events.append(RequestReceived(stream_id, message, head, end=end))

    def _on_response(self, end: bool, stream: Stream, message: FieldList, events: list[Event]) -> None:
        message.check_response()
        status = message.status
        if status >= 200:
            stream.head_received = True
            if stream.no_body or status == 204 or status == 304:
                stream.expect(0, end=False)
            else:
                stream.expect(message.length, end=end)
            if end:
                self._end_received(stream)
        elif end:
            raise malformed("an informational response that ends the stream")
        else:
            stream.informational_count += 1
            if stream.informational_count > INFORMATIONAL_MAX:
                raise Http2Error(ErrorCodes.ENHANCE_YOUR_CALM, "too many informational responses")
        events.append(ResponseReceived(stream.id, message, status, end=end))

    def _on_reset(self, stream_id: int, payload: bytes, events: list[Event]) -> None:
        if len(payload) != 4:
            raise frame_size_error("RST_STREAM must be 4 bytes long")
        if not stream_id or self._is_idle(stream_id):
            raise protocol_error("RST_STREAM on an idle stream")
        if self._remove_stream(stream_id):
            self._resets.add(stream_id, by_us=False)
            events.append(StreamReset(stream_id, uint32_at(payload, 0)))

    def _on_priority(self, stream_id: int, payload: bytes) -> None:
        if not stream_id:
            raise protocol_error("PRIORITY without a stream")
        if len(payload) != 5:
            if stream_id in self._streams:
                raise StreamError(ErrorCodes.FRAME_SIZE_ERROR, "PRIORITY must be 5 bytes long")
            raise frame_size_error("PRIORITY must be 5 bytes long")
        check_dependency(stream_id, payload)

    # Windows, settings, pings

    def _on_window_update(self, stream_id: int, payload: bytes, events: list[Event]) -> None:
        if len(payload) != 4:
            raise frame_size_error("WINDOW_UPDATE must be 4 bytes long")
        size = uint32_at(payload, 0) & WINDOW_MAX
        if not stream_id:
            if not size:
                raise protocol_error("WINDOW_UPDATE with a zero increment")
            self._send_window += size
            if self._send_window > WINDOW_MAX:
                raise Http2Error(ErrorCodes.FLOW_CONTROL_ERROR, "a window larger than 2^31-1 bytes")
            events.append(WindowUpdated(0))
            return
        stream = self._streams.get(stream_id)
        if stream is None:
            if self._is_idle(stream_id):
                raise protocol_error("WINDOW_UPDATE on an idle stream")
            return
        if not size:
            raise StreamError(ErrorCodes.PROTOCOL_ERROR, "WINDOW_UPDATE with a zero increment")
        stream.send_window += size
        if stream.send_window > WINDOW_MAX:
            raise StreamError(ErrorCodes.FLOW_CONTROL_ERROR, "a window larger than 2^31-1 bytes")
        events.append(WindowUpdated(stream_id))

    def _on_settings(self, flags: int, payload: bytes, events: list[Event]) -> None:
        if flags & ACK:
            if payload:
                raise frame_size_error("a SETTINGS acknowledgement with a payload")
            self._settings_acknowledged = True
            return
        if len(payload) % 6:
            raise frame_size_error("SETTINGS whose length is not a multiple of six")
        before = self._peer_window
        for at in range(0, len(payload), 6):
            self._apply_setting((payload[at] << 8) | payload[at + 1], uint32_at(payload, at + 2))
        self._settings_received = True
        delta = self._peer_window - before
        if delta:
            for stream in self._streams.values():
                stream.send_window += delta
                if stream.send_window > WINDOW_MAX:
                    raise Http2Error(ErrorCodes.FLOW_CONTROL_ERROR, "a window larger than 2^31-1 bytes")
        self._frame(SETTINGS, ACK, 0, b"")
        events.append(SettingsReceived(windows=delta != 0))

    def _apply_setting(self, code: int, value: int) -> None:
        """Apply one setting (section 6.5.2); ``value`` is an unsigned 32-bit number."""
        if code == TABLE_SIZE:
            self._encoder.set_table_size(value)
        elif code == ENABLE_PUSH:
            if value > 1 or (self._client and value):
                raise protocol_error(f"ENABLE_PUSH is {value}")
        elif code == STREAMS_MAX:
            self.peer_streams_max = value
        elif code == INITIAL_WINDOW:
            if value > WINDOW_MAX:
                raise Http2Error(ErrorCodes.FLOW_CONTROL_ERROR, f"INITIAL_WINDOW_SIZE is {value}")
            self._peer_window = value
        elif code == FRAME_SIZE:
            if not FRAME_BYTES_MAX <= value <= FRAME_SIZE_MAX:
                raise protocol_error(f"MAX_FRAME_SIZE is {value}")
            self._peer_frame_bytes = value
        elif code == CONNECT_PROTOCOL and value > 1:
            raise protocol_error(f"ENABLE_CONNECT_PROTOCOL is {value}")

    def _on_ping(self, flags: int, payload: bytes, events: list[Event]) -> None:
        if len(payload) != 8:
            raise frame_size_error("PING must be 8 bytes long")
        if not flags & ACK:
            self._frame(PING, ACK, 0, payload)
            events.append(PingReceived(0))
        elif self._pings and payload == PING_PAYLOAD:
            self._pings -= 1
            events.append(PingAcknowledged(0))


def _check_first_frame(head: bytes) -> None:
    """Raise :class:`Http2Error` unless the first frame, whose header is ``head``, is SETTINGS (section 3.4)."""
    if head.startswith(b"HTTP/"):
        raise protocol_error("not HTTP/2: it responds with HTTP/1.1")
    if head[3] != SETTINGS or head[4] & ACK:
        raise protocol_error("not HTTP/2: the first frame is not SETTINGS")
