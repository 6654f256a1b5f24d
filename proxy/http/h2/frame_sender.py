"""The sending part of an HTTP/2 connection (RFC 9113): frames within the peer's windows and limits."""

from typing import Final

from proxy.http.h2.fields import FieldList
from proxy.http.h2.frames import (
    CONTINUATION,
    DATA,
    ENABLE_PUSH,
    END_HEADERS,
    END_STREAM,
    FRAME_BYTES_MAX,
    HEADERS,
    INITIAL_WINDOW,
    LIST_SIZE,
    PING,
    PREFACE,
    RST_STREAM,
    SETTINGS,
    STREAM_ID_MAX,
    STREAMS_MAX,
    WINDOW_UPDATE,
    frame,
    frame_header,
    setting,
    uint32,
)
from proxy.http.h2.hpack import Encoder
from proxy.http.h2.streams import WINDOW_MAX, Resets, Stream, Window
from proxy.net.memory_budget import MIN_WINDOW_BYTES, MemoryBudget

_INITIAL_WINDOW: Final = 65535
"""Initial size of every window (section 6.9.2)."""
_CONNECTION_WINDOW_MAX: Final = 1 << 30
"""More than the memory budget, and far enough below the protocol's limit for windows to grow."""
PING_PAYLOAD: Final = b"draining"
"""Payload of our PINGs."""


class FrameSender:
    """The sending part of :class:`proxy.http.h2.core.Http2Core`. :meth:`take_output` returns what it has to send."""

    def __init__(self, *, client: bool, streams_max: int, stream_window: int, list_bytes_max: int) -> None:
        """See :class:`proxy.http.h2.core.Http2Core`."""
        self._client = client
        self._streams_max = streams_max
        self._stream_window = stream_window
        self._streams: dict[int, Stream] = {}
        self._resets = Resets()
        self._next_id = 1
        """The id of the next stream that we open."""
        self._encoder = Encoder()
        self._window = Window(max(min(streams_max * stream_window, _CONNECTION_WINDOW_MAX), _INITIAL_WINDOW))
        """Bytes that the peer may send on all streams together."""
        self._send_window = _INITIAL_WINDOW
        """The connection's send window."""
        self.peer_streams_max = WINDOW_MAX
        """The peer's limit on concurrent streams."""
        self._peer_window = _INITIAL_WINDOW
        self._peer_frame_bytes = FRAME_BYTES_MAX
        self._pings = 0
        """Our PINGs that the peer has not acknowledged."""
        self._out: list[bytes] = []
        self.payload_frames = 0
        """Frames with fields or data, in both directions."""
        self.data_bytes = 0
        """Bytes of data, in both directions."""
        self.memory: MemoryBudget | None = None
        """Counts the credit that streams are granted, and limits it. Without one, windows keep their size."""
        self._send_preface(list_bytes_max)

    def _send_preface(self, list_bytes_max: int) -> None:
        settings = setting(STREAMS_MAX, self._streams_max) + setting(INITIAL_WINDOW, self._stream_window)
        settings += setting(LIST_SIZE, list_bytes_max)
        if self._client:
            self._out.append(PREFACE)
            settings += setting(ENABLE_PUSH, 0)
        self._out.append(frame(SETTINGS, 0, 0, settings))
        if self._window.size > _INITIAL_WINDOW:
            self._update_window(0, self._window.size - _INITIAL_WINDOW)

    @property
    def has_output(self) -> bool:
        """Whether there is something to send."""
        return len(self._out) > 0

    def take_output(self) -> bytes:
        """Return the pending output, and clear it."""
        if not self._out:
            return b""
        data = self._out[0] if len(self._out) == 1 else b"".join(self._out)
        self._out = []
        return data

    def open(self) -> int:
        """Open a stream and return its id, which must be used immediately; 0 when the ids are used up."""
        stream_id = self._next_id
        if stream_id > STREAM_ID_MAX:
            return 0
        self._next_id = stream_id + 2
        self._streams[stream_id] = Stream(stream_id, self._stream_window, self._peer_window)
        return stream_id

    def send_fields(self, stream_id: int, message: FieldList, *, end: bool) -> bool:
        """Send the fields of a request, a response or trailers. Return False when the stream has ended."""
        stream = self._streams.get(stream_id)
        if stream is None or stream.end_sent:
            return False
        if self._client and not stream.head_sent:
            stream.no_body = message.value(b":method") == b"HEAD"
        stream.head_sent = True
        self.payload_frames += 1
        block = self._encoder.encode_list(message)
        flags = END_STREAM if end else 0
        limit = self._peer_frame_bytes
        if len(block) <= limit:
            self._frame(HEADERS, flags | END_HEADERS, stream_id, block)
        else:
            self._frame(HEADERS, flags, stream_id, block[:limit])
            for at in range(limit, len(block), limit):
                last = at + limit >= len(block)
                self._frame(CONTINUATION, END_HEADERS if last else 0, stream_id, block[at : at + limit])
        if end:
            self._end_sent(stream)
        return True

    def send_data(self, stream_id: int, data: bytes, *, end: bool) -> bool:
        """Send data, which must not exceed :meth:`sendable_bytes`. Return False when the stream has ended."""
        sent = self.try_send_data(stream_id, data, end=end)
        assert sent or self.sendable_bytes(stream_id) < 0
        return sent

    def try_send_data(self, stream_id: int, data: bytes, *, end: bool) -> bool:
        """Send data if one frame can carry all of it now; return whether it was sent."""
        stream = self._streams.get(stream_id)
        if stream is None or stream.end_sent:
            return False
        size = len(data)
        if size:
            if size > stream.send_window or size > self._send_window or size > self._peer_frame_bytes:
                return False
            stream.send_window -= size
            self._send_window -= size
            self.payload_frames += 1
            self.data_bytes += size
        self._frame(DATA, END_STREAM if end else 0, stream_id, data)
        if end:
            self._end_sent(stream)
        return True

    def sendable_bytes(self, stream_id: int) -> int:
        """Return how many bytes one frame on a stream may carry: 0 for none, -1 when the stream has ended."""
        stream = self._streams.get(stream_id)
        if stream is None or stream.end_sent:
            return -1
        room = stream.send_window if stream.send_window < self._send_window else self._send_window
        if room > self._peer_frame_bytes:
            return self._peer_frame_bytes
        return room if room > 0 else 0

    def is_open(self, stream_id: int) -> bool:
        """Whether a stream is still open in at least one direction."""
        return stream_id in self._streams

    def ping(self) -> None:
        """Send a PING. Its acknowledgement shows that the peer has read everything before it."""
        self._pings += 1
        self._frame(PING, 0, 0, PING_PAYLOAD)

    def acknowledge_data(self, stream_id: int, size: int) -> None:
        """Return flow-control credit for ``size`` consumed bytes.

        ``stream_id`` is 0 if the peer has ended the stream.
        """
        self._replenish_connection_window(size)
        stream = self._streams.get(stream_id) if stream_id else None
        if stream is not None and not stream.end_received and stream.release(size):
            self._renew_window(stream)

    def _renew_window(self, stream: Stream) -> None:
        if self.memory is not None:
            stream.fit_window(self.memory)
        if increment := stream.renew():
            self._update_window(stream.id, increment)

    def has_implied_credit(self, stream_id: int) -> bool:
        """Whether a stream has credit that the memory budget does not cover."""
        stream = self._streams.get(stream_id)
        return stream is not None and stream.size_max > MIN_WINDOW_BYTES + stream.counted

    def release_windows(self) -> None:
        """Return the credit of all streams to the memory budget, when the connection has ended."""
        if self.memory is not None:
            self.memory.grant(-sum([stream.counted for stream in self._streams.values()]))
            self.memory = None

    def filled_window(self, stream_id: int) -> int:
        """Return a stream's window size if the peer has sent at least a full window and is still sending, else 0.

        It is also 0 while the memory budget keeps the window smaller than wanted.
        """
        stream = self._streams.get(stream_id)
        if stream is None or stream.end_received or stream.received < stream.size_max:
            return 0
        return stream.size_max if stream.size_max >= stream.wanted else 0

    def grow_window(self, stream_id: int, extra: int) -> None:
        """Enlarge the receive window of an open stream, and the connection's window, by up to ``extra`` bytes."""
        if increment := self._window.grow(extra):
            self._update_window(0, increment)
        stream = self._streams[stream_id]
        stream.wanted += extra
        self._renew_window(stream)

    def shrink_window(self, extra: int) -> None:
        """Reduce the connection's receive window, after the end of a stream whose window grew by ``extra``."""
        self._window.shrink(extra)

    def reset(self, stream_id: int, code: int) -> None:
        """Reset a stream, unless it has ended."""
        if stream_id in self._streams:
            self._send_reset(stream_id, code)

    def _replenish_connection_window(self, size: int) -> None:
        """Return ``size`` bytes to the connection's window alone."""
        increment = self._window.replenish(size)
        if increment:
            self._update_window(0, increment)

    def _send_reset(self, stream_id: int, code: int) -> None:
        self._remove_stream(stream_id)
        self._resets.add(stream_id, by_us=True)
        self._frame(RST_STREAM, 0, stream_id, uint32(code))

    def _frame(self, kind: int, flags: int, stream_id: int, payload: bytes) -> None:
        size = len(payload)
        self._out.append(frame_header(kind, flags, stream_id, size))
        if size:
            self._out.append(payload)

    def _update_window(self, stream_id: int, size: int) -> None:
        self._frame(WINDOW_UPDATE, 0, stream_id, uint32(size))

    def _end_sent(self, stream: Stream) -> None:
        stream.end_sent = True
        if stream.end_received:
            self._remove_stream(stream.id)

    def _remove_stream(self, stream_id: int) -> bool:
        """Forget a stream, and return its credit to the memory budget. Return whether it was open."""
        stream = self._streams.pop(stream_id, None)
        if stream is not None and stream.counted and self.memory is not None:
            self.memory.grant(-stream.counted)
        return stream is not None
