"""Detects HTTP/2 floods: rapid resets, and frames that carry no headers or data. Performs no I/O."""

from typing import Final

from proxy.http.h2.core import Http2Core
from proxy.http.options import RESETS_MAX, HttpOptions

IDLE_FRAMES_S: Final = 10.0
"""The period to which ``HttpOptions.idle_frames_max`` applies."""
IDLE_FRAMES_RATIO: Final = 10
"""How many idle frames (those without headers or data) are allowed per frame with headers or data.

Clients that estimate bandwidth send a PING for each data frame.
"""
RAPID_RESET_S: Final = 1.0
"""Cancelling an unanswered stream counts as a rapid reset until this age. Later, the stream limit bounds the rate."""
RESETS_PER_S: Final = 100.0
"""The rate at which resets are forgiven. The stream limit lets a client cancel as many that are a second old."""
RESETS_UNCHECKED: Final = 64
"""With a full set of open streams, this many resets stay below any Lictor proxy's limit."""


def risks_disconnection(resets: int, open_streams: int, opened: int) -> bool:
    """Whether a server might take a connection for a flood if it gets one more stream, and all are then cancelled.

    ``resets``: how many of the ``opened`` streams were reset before their response.
    """
    if resets < RESETS_UNCHECKED:
        return False
    at_worst = resets + open_streams + 1
    return at_worst > RESETS_MAX and at_worst * 2 > opened


class FloodGuard:
    """Counts one client's streams, resets and idle frames."""

    def __init__(self, options: HttpOptions, now: float) -> None:
        self._idle_frames_max = options.idle_frames_max
        self._resets_max = options.resets_max
        self._opened = self._resets = 0
        self._recent_resets = 0.0
        """Those that were not forgiven by ``_last_reset_at``."""
        self._last_reset_at = now
        self._counting_since = now

    def stream_opened(self) -> None:
        """Count a request."""
        self._opened += 1

    def record_reset(self, now: float) -> bool:
        """Count a reset or malformed stream; return whether this is a rapid reset attack (CVE-2023-44487).

        That is the case once the recent resets exceed the limit, and all resets exceed half of the streams opened.
        """
        forgiven = (now - self._last_reset_at) * RESETS_PER_S
        self._recent_resets = max(0.0, self._recent_resets - forgiven) + 1.0
        self._last_reset_at = now
        self._resets += 1
        return self._recent_resets > self._resets_max and self._resets * 2 > self._opened

    def is_frame_flood(self, core: Http2Core, now: float) -> bool:
        """Whether the client sends mostly frames without headers or data, and many of them."""
        if not 0 < self._idle_frames_max < core.idle_frames:
            return False
        if now - self._counting_since < IDLE_FRAMES_S and core.idle_frames > IDLE_FRAMES_RATIO * core.payload_frames:
            return True
        core.idle_frames = core.payload_frames = 0
        self._counting_since = now
        return False
