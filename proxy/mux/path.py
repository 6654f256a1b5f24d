"""Decides from a session's statistics whether calls would delay each other on its path. Pure.

A slow round trip alone is no evidence: it also results from a lack of CPU, which more sessions would make worse.
"""

from proxy.mux.congestion import TcpSample

DISTANT_S = 0.01
"""From this round-trip time on, one connection's congestion window and retransmissions hold calls back."""
LOSSES_MIN = 3
LOSS_RATIO = 0.001
"""A path is lossy if it loses this share of its segments. It is evaluated after every ``LOSSES_MIN`` losses."""
BULK_BYTES_PER_S = 64 * 1024
BULK_BYTES_PER_CALL = 16 * 1024
"""With less, large pieces are batches of small calls, which are much cheaper on a shared session."""
FAST_BYTES_PER_S = 25_000_000
"""A session that carries this much is more likely limited by CPU than by its link."""
QUEUE_DELAY_S = 0.01
QUEUED_SAMPLES = 2
"""A path is congested if bulk data delays a ping by ``QUEUE_DELAY_S`` in this many consecutive samples."""
BULK_HOLD_S = 2.0


class PathMonitor:
    """Evaluates the successive samples of one session."""

    def __init__(self, now: float) -> None:
        self.bulk_until = 0.0
        """Until when the session counts as carrying a bulk transfer."""
        self._sampled_at = now
        self._bulk_bytes = 0
        self._calls = 0
        self._queued_samples = 0
        self._losses = 0
        self._segments = 0
        self._was_silent = False

    def record_losses(self, sample: TcpSample, *, is_stalled: bool) -> bool:
        """Record the kernel's counters; return whether they show a lossy path.

        What is retransmitted during a silence, or to recover from it, does not count: a paused host causes that too.
        """
        is_silent = is_stalled or sample.has_timed_out
        is_outage = is_silent or self._was_silent
        self._was_silent = is_silent
        losses = sample.retransmitted + sample.out_of_order - self._losses
        if losses < LOSSES_MIN and not is_outage:
            return False
        segments = sample.segments - self._segments
        self._losses += losses
        self._segments += segments
        return not is_outage and losses >= segments * LOSS_RATIO

    def record_transfer(self, bulk_bytes: int, calls: int, queue_delay_s: float, now: float) -> bool:
        """Record the session's totals and its ping's delay; return whether they show congestion."""
        new_bytes = bulk_bytes - self._bulk_bytes
        rate = new_bytes / max(now - self._sampled_at, 0.001)
        is_bulk = rate >= BULK_BYTES_PER_S and new_bytes >= (calls - self._calls) * BULK_BYTES_PER_CALL
        self._calls = calls
        self._bulk_bytes = bulk_bytes
        self._sampled_at = now
        if is_bulk:
            self.bulk_until = now + BULK_HOLD_S
        is_queued = is_bulk and rate < FAST_BYTES_PER_S and queue_delay_s >= QUEUE_DELAY_S
        self._queued_samples = self._queued_samples + 1 if is_queued else 0
        return self._queued_samples >= QUEUED_SAMPLES
