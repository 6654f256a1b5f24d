"""Detects HTTP/2 floods: rapid resets, and frames that carry no headers or data. Performs no I/O.

Many clients share one connection to an instance, so one client's cancellations must not look like a rapid reset
attack (CVE-2023-44487). Both proxies therefore move new calls to another connection before they could reach the
limit of a sidecar, or that of nghttp2 and Node.js. Other callers, such as Envoy, do not. For them, the destination
forgives 100 resets a second. Beyond that, it lets the open streams finish and refuses new ones, unless a stream was
reset as soon as it was opened.
"""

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
NGHTTP2_RESETS_MAX: Final = 900.0
NGHTTP2_RESETS_PER_S: Final = 30.0
"""nghttp2, and so Node.js, accepts 1,000 resets of any kind, and 33 more in each second. The rest is a margin."""


class SentResets:
    """Counts the streams that this side resets on one connection, as servers count them."""

    def __init__(self) -> None:
        self._opened = 0
        self._unanswered = 0
        """How many of the streams that were ``_opened`` were reset before their response."""
        self._recent = 0.0
        """The resets that nghttp2 had not forgiven by ``_last_at``."""
        self._last_at = 0.0

    def stream_opened(self) -> None:
        """Count a request."""
        self._opened += 1

    def record(self, now: float, *, is_answered: bool) -> None:
        """Count a reset."""
        forgiven = (now - self._last_at) * NGHTTP2_RESETS_PER_S
        self._recent = max(0.0, self._recent - forgiven) + 1.0
        self._last_at = now
        if not is_answered:
            self._unanswered += 1

    def risks_disconnection_by_app(self, open_streams: int) -> bool:
        """Whether nghttp2 might take this for a flood if it gets one more stream, and all are cancelled."""
        return self._recent + open_streams + 1 > NGHTTP2_RESETS_MAX

    def risks_disconnection(self, open_streams: int) -> bool:
        """The same for a server that may also be a sidecar."""
        if self.risks_disconnection_by_app(open_streams):
            return True
        if self._unanswered < RESETS_UNCHECKED:
            return False
        at_worst = self._unanswered + open_streams + 1
        return at_worst > RESETS_MAX and at_worst * 2 > self._opened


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
