"""Growth of the receive windows of an HTTP/2 connection.

A stream carries at most one window for each round trip. Its window doubles while the receiver keeps up, to a size
that depends on the round-trip time, as far as the memory budget allows.
"""

from typing import Final

from proxy.http.h2.core import Http2Core

GROWTH_RTT_S_MIN: Final = 0.005
"""Windows do not grow for a peer with a shorter round-trip time."""
BYTES_PER_S: Final = 128 * 1024 * 1024
"""The target throughput of one stream."""
STREAM_WINDOW_BYTES_MAX: Final = 16 * 1024 * 1024
CONNECTION_GROWTH_BYTES_MAX: Final = 24 * 1024 * 1024
"""How much the windows of one connection may grow in total."""


class WindowGrowth:
    """Grows the stream windows of one connection, and tracks by how much."""

    def __init__(self, core: Http2Core, round_trip_s: float) -> None:
        self._core = core
        self._window_max = min(STREAM_WINDOW_BYTES_MAX, int(round_trip_s * BYTES_PER_S))
        self._remaining = CONNECTION_GROWTH_BYTES_MAX
        self._growth_by_stream: dict[int, int] = {}
        """By stream id."""

    def grow(self, stream_id: int) -> None:
        """Double a stream's window, within the limits, if the peer has sent a full window of data."""
        window = self._core.filled_window(stream_id)
        if not window:
            return
        extra = min(self._window_max - window, self._remaining, window)
        if extra > 0:
            self._remaining -= extra
            self._growth_by_stream[stream_id] = self._growth_by_stream.get(stream_id, 0) + extra
            self._core.grow_window(stream_id, extra)

    def release(self, stream_id: int) -> None:
        """Take back the growth of a stream that has ended."""
        if stream_id in self._growth_by_stream:
            extra = self._growth_by_stream.pop(stream_id)
            self._remaining += extra
            self._core.shrink_window(extra)
