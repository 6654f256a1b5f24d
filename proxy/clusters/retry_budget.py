"""The budget for retries. Pure."""

from proxy.limits.token_bucket import TokenBucket


class RetryBudget:
    """Limits retries to a share of the calls, with a minimum rate, to prevent retry storms."""

    def __init__(self, share: float = 0.2, floor_per_s: float = 10.0, max_tokens: float = 100.0) -> None:
        self._share = share
        self._bucket = TokenBucket(max_tokens, floor_per_s)

    def record_first_attempt(self) -> None:
        """Count a first attempt."""
        self._bucket.tokens += self._share

    def try_acquire(self, now: float) -> bool:
        """Use budget for one retry; return False when none is left."""
        return self._bucket.take(now)
