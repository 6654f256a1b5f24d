"""Decides when a configuration that Envoy has ACKed is in effect. Pure.

Envoy ACKs a listener before it has requested that listener's filters. It then drains the replaced filter chains,
whose open connections keep serving meanwhile.
"""

from collections import deque

import msgspec

from raftstate.model.proxy.draining import ENVOY_LISTENER_DRAIN_S

SETTLE_S = ENVOY_LISTENER_DRAIN_S + 0.25
POSTPONED_S_MAX = 2.0
"""Bounds the wait for further resources, because callers that come and go change the listener too."""


class _Drain(msgspec.Struct):
    version: int
    acked_at: float
    ends_at: float


class Drains:
    """The versions of one Envoy that are ACKed, but not yet in effect."""

    def __init__(self) -> None:
        self.in_effect = 0
        """The newest version whose drain has ended."""
        self._drains: deque[_Drain] = deque()
        self._was_settled = False

    @property
    def next_deadline(self) -> float | None:
        """When `update` must be called again."""
        return self._drains[0].ends_at if self._drains else None

    def update(self, version: int, *, is_settled: bool, now: float) -> None:
        """Take the newest version, and whether Envoy has ACKed everything that belongs to it."""
        last = self._drains[-1] if self._drains else None
        if last is not None and last.version == version:
            if not (is_settled and self._was_settled):
                last.ends_at = min(now, last.acked_at + POSTPONED_S_MAX) + SETTLE_S
        elif is_settled and version > self.in_effect:
            self._drains.append(_Drain(version, now, now + SETTLE_S))
        self._was_settled = is_settled
        while self._drains and self._drains[0].ends_at <= now:
            self.in_effect = self._drains.popleft().version
