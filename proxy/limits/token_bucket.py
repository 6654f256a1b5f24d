"""A token bucket. Pure: the time is passed in, as monotonic seconds."""


class TokenBucket:
    """Allows ``burst`` events at once, and then ``per_s`` events in each second. It begins full."""

    def __init__(self, burst: float, per_s: float) -> None:
        self.tokens = burst
        """Add to it to allow further events. `take` discards what exceeds the burst."""
        self._burst = burst
        self._per_s = per_s
        self._filled_at = 0.0

    def take(self, now: float, overdraft: float = 0.0) -> bool:
        """Spend a token; return False if none is left. The bucket may go into debt by up to ``overdraft`` tokens."""
        tokens = min(self._burst, self.tokens + (now - self._filled_at) * self._per_s)
        if tokens + overdraft < 1.0:
            return False
        self.tokens = tokens - 1.0
        self._filled_at = now
        return True

    def wait_s(self, now: float) -> float:
        """Return the time until the next token; 0 if one is left."""
        return max(0.0, self._filled_at + (1.0 - self.tokens) / self._per_s - now)

    def empty_until(self, time_s: float) -> None:
        """Discard all tokens. The next one arrives at a time."""
        self.tokens = 1.0
        self._filled_at = time_s
