# mypy: disable-error-code="explicit-override"
"""One end of an HTTP/2 connection: runs the I/O-free :class:`Http2Core` on a channel, and handles backpressure."""

import asyncio
from collections.abc import Callable
from time import monotonic
from typing import Final

from h2.errors import ErrorCodes

from proxy.channels.socket_channel import close_gracefully
from proxy.errors import ProxyError
from proxy.http.h2.core import Http2Core
from proxy.http.h2.errors import Http2Error
from proxy.http.h2.events import Event
from proxy.http.h2.exchange import StreamPeer
from proxy.http.h2.fields import FieldList
from proxy.http.h2.frames import STREAM_ID_MAX, goaway
from proxy.http.h2.window_growth import GROWTH_RTT_S_MIN, WindowGrowth
from proxy.net.channel import NO_PEER, Channel, Data
from proxy.net.memory_budget import MemoryBudget

STREAMS_MAX: Final = 128
STREAM_WINDOW_BYTES: Final = 128 * 1024
"""A stream's initial window. The connection's window is the sum of its streams' windows, so a stream that is not read
never blocks the others."""
SETTINGS_TIMEOUT_S: Final = 10.0
"""Time the peer has to send its SETTINGS and to acknowledge ours (RFC 9113, section 6.5.3)."""
_CONTROL_WHILE_FULL_MAX: Final = 1000
"""PING and SETTINGS frames accepted from a peer that reads nothing; beyond that it is disconnected."""
UNREAD_BYTES_MAX: Final = 1024 * 1024
"""Limit on the non-body bytes (heads, resets, acknowledgements) queued for a peer that does not read.

Beyond it, the connection is aborted.
"""


def _ignore_events(endpoint: Http2Endpoint, events: list[Event]) -> None:
    """Callback of a closed endpoint."""


def _ignore_end(endpoint: Http2Endpoint, error: Exception | None) -> None:
    """Callback of a closed endpoint."""


def _ignore_writable(endpoint: Http2Endpoint) -> None:
    """Callback of a closed endpoint."""


class Http2Endpoint(StreamPeer):
    """Reads and writes HTTP/2 on a channel (a socket or a multiplexed stream), as that channel's ``peer``.

    Its callbacks report received events, the end of the connection, and the end of backpressure.
    """

    def __init__(
        self,
        *,
        client: bool,
        list_bytes_max: int,
        on_events: Callable[[Http2Endpoint, list[Event]], None],
        on_end: Callable[[Http2Endpoint, Exception | None], None],
        on_writable: Callable[[Http2Endpoint], None],
        streams_max: int = STREAMS_MAX,
        settings_timeout_s: float = SETTINGS_TIMEOUT_S,
        memory: MemoryBudget | None = None,
    ) -> None:
        """``list_bytes_max``: size limit of a field list that the peer sends. Windows grow within ``memory``."""
        self.channel: Channel = NO_PEER
        self.peer: Channel = NO_PEER
        self.closed = False
        """Nothing more is sent or received."""
        self.full = False
        """Whether the channel is applying backpressure, so that no DATA frames are produced."""
        self._controls_while_full = 0
        self._settings_timeout_s = settings_timeout_s
        """Set to 0 once the timer below has started."""
        self._settings_timer: asyncio.TimerHandle | None = None
        """Runs from our first bytes until SETTINGS were exchanged and acknowledged."""
        self._settings_sent_at = 0.0
        self._growth: WindowGrowth | None = None
        """Set if the SETTINGS exchange showed a long round-trip time."""
        self._on_events = on_events
        self._on_end = on_end
        self._on_writable = on_writable
        self._unread_bytes = 0
        """Bytes written since the channel became full."""
        self.core = Http2Core(
            client=client,
            streams_max=streams_max,
            stream_window=STREAM_WINDOW_BYTES,
            list_bytes_max=list_bytes_max,
        )
        self.core.memory = memory

    def flush(self) -> None:
        """Send what the core has produced."""
        if self.core.has_output and not self.closed and self.channel is not NO_PEER:
            data = self.core.take_output()
            if self.full:
                self._unread_bytes += len(data)
            self.channel.write(data)
            if self._settings_timeout_s:
                timer = asyncio.get_running_loop().call_later(self._settings_timeout_s, self._settings_timed_out)
                self._settings_timer, self._settings_sent_at = timer, monotonic()
                self._settings_timeout_s = 0.0

    def _settings_timed_out(self) -> None:
        self._settings_timer = None
        if not self.closed:
            on_end = self._on_end
            timeout_error = Http2Error(
                ErrorCodes.SETTINGS_TIMEOUT, "sent no SETTINGS in time, or did not acknowledge ours"
            )
            self.go_away(ErrorCodes.SETTINGS_TIMEOUT, self.core.last_stream_id)
            self.close()
            on_end(self, timeout_error)

    # Streams. A stream may already be closed here, by a reset whose event has not been handled yet.

    def send_fields(self, stream_id: int, message: FieldList, *, end: bool) -> bool:
        """Send the head of a request or response; return False if the stream has ended."""
        return self.core.send_fields(stream_id, message, end=end)

    def send_trailers(self, stream_id: int, trailers: FieldList) -> None:
        self.core.send_fields(stream_id, trailers, end=True)

    def send_data(self, stream_id: int, data: bytes | bytearray, *, end: bool) -> None:
        self.core.send_data(stream_id, data if isinstance(data, bytes) else bytes(data), end=end)

    def try_send_data(self, stream_id: int, data: bytes, *, end: bool) -> bool:
        return not self.full and not self.closed and self.core.try_send_data(stream_id, data, end=end)

    def sendable_bytes(self, stream_id: int) -> int:
        return 0 if self.full or self.closed else self.core.sendable_bytes(stream_id)

    def acknowledge(self, stream_id: int, size: int) -> None:
        if size and not self.closed:
            self.core.acknowledge_data(stream_id, size)

    def grow_stream_window(self, stream_id: int) -> None:
        if self._growth is not None:
            self._growth.grow(stream_id)

    def has_implied_credit(self, stream_id: int) -> bool:
        return self.core.has_implied_credit(stream_id)

    def stream_ended(self, stream_id: int) -> None:
        """Let other streams have the growth of a stream's window."""
        if self._growth is not None:
            self._growth.release(stream_id)

    def reset(self, stream_id: int, code: ErrorCodes | int) -> None:
        """Reset a stream."""
        if not self.closed:
            self.core.reset(stream_id, code)

    def go_away(self, error: ErrorCodes = ErrorCodes.NO_ERROR, last_stream_id: int = STREAM_ID_MAX) -> None:
        """Ask the peer to open no more streams; those in flight continue."""
        if not self.closed:
            self.channel.write(goaway(last_stream_id, error))

    def drain(self) -> None:
        """Ask the peer to open no more streams.

        A :class:`~proxy.http.h2.events.PingAcknowledged` event follows once the peer has read the GOAWAY. RFC 9113
        (section 6.8) requires serving new streams until then.
        """
        self.go_away()
        if not self.closed:
            self.core.ping()
            self.flush()

    def count_control_frame(self) -> bool:
        """Count a frame that needs a reply; return False if a peer that does not read has sent too many."""
        if self.full:
            self._controls_while_full += 1
        return self._controls_while_full <= _CONTROL_WHILE_FULL_MAX

    def close_with_goaway(self) -> None:
        """Close after the last stream, with a GOAWAY from which the peer learns which streams it may safely retry."""
        if not self.closed:
            self.flush()
            self.go_away(last_stream_id=self.core.last_stream_id)
            self.close()

    def close(self) -> None:
        """Flush, and close the channel gracefully."""
        if not self.closed:
            self.flush()
            self._release()
            close_gracefully(self.channel)

    def terminate(self, error: Exception | None = None) -> None:
        """Drop the connection immediately."""
        if not self.closed:
            self._release()
            self.channel.abort(error)

    def _release(self) -> None:
        """Mark the endpoint closed and drop its callbacks, so that no cycle waits for the garbage collector."""
        self.closed = True
        self._settings_timeout_s = 0.0
        self._stop_settings_timer()
        self._growth = None
        self.core.release_windows()
        self._on_events = _ignore_events
        self._on_end = _ignore_end
        self._on_writable = _ignore_writable

    # Channel

    def write(self, data: Data) -> None:
        """Receive bytes from the peer."""
        if self.closed:
            return
        if self.full and self._unread_bytes > UNREAD_BYTES_MAX:
            on_end = self._on_end
            overflow_error = ProxyError("is not reading the replies to its frames")
            self.terminate(overflow_error)
            on_end(self, overflow_error)
            return
        try:
            events = self.core.receive(data if isinstance(data, bytes) else bytes(data))
        except Http2Error as error:
            on_end = self._on_end
            self.flush()  # with the GOAWAY that the core has queued
            self.close()
            on_end(self, error)
            return
        if self._settings_timer is not None and self.core.settings_exchanged:
            self._settings_exchanged()
        self._on_events(self, events)

    def _settings_exchanged(self) -> None:
        self._stop_settings_timer()
        round_trip_s = monotonic() - self._settings_sent_at
        if self.core.memory is not None and round_trip_s >= GROWTH_RTT_S_MIN:
            self._growth = WindowGrowth(self.core, round_trip_s)

    def write_eof(self) -> None:
        """Handle EOF from the peer, which in HTTP/2 ends the connection."""
        on_end = self._on_end
        self.close()
        on_end(self, None)

    def abort(self, error: Exception | None = None) -> None:
        """Handle the loss of the connection."""
        if not self.closed:
            on_end = self._on_end
            self._release()
            on_end(self, error)

    def _stop_settings_timer(self) -> None:
        if self._settings_timer is not None:
            self._settings_timer.cancel()
            self._settings_timer = None

    def pause_reading(self) -> None:
        self.full = True

    def resume_reading(self) -> None:
        self.full = False
        self._controls_while_full = self._unread_bytes = 0
        if not self.closed:
            self._on_writable(self)
