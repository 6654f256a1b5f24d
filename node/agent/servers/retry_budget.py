"""Limits an agent's retries, so that they cannot keep overloaded servers overloaded. Pure: the time is passed in.

Suppose that a server is slow for ten seconds. If all agents then retried their requests, or moved to the next
server, that extra load could keep the servers overloaded long after the cause has gone.

So each agent limits its retries, and paces its requests after a reconnect. It leaves a slow server only if a test
shows that another server responds. Session TTLs do not run while the leader is stalled, so an overload does not
release locks.
"""

from proxy.limits.token_bucket import TokenBucket

RETRIES_MAX = 200.0
RETRIES_PER_S = 10.0
RETRIES_PER_SUCCESS = 0.1


class RetryBudget:
    """The retries that all requests of one agent share. Time and successful requests replenish it."""

    def __init__(self) -> None:
        self._bucket = TokenBucket(RETRIES_MAX, RETRIES_PER_S)

    def record_success(self) -> None:
        """Record a request that a server has completed."""
        self._bucket.tokens += RETRIES_PER_SUCCESS

    def withdraw(self, now: float) -> bool:
        """Spend one retry; return False if none is left."""
        return self._bucket.take(now)
