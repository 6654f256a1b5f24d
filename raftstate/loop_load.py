"""Counts the requests that the event loop serves in addition to Raft.

A server's Raft, API, RPC and DNS share one loop, so blocking it delays all of them.
"""


class LoopLoad:
    """A plain counter, so that it costs almost nothing per request."""

    __slots__ = ("requests", "watched_until")

    def __init__(self) -> None:
        self.requests = 0
        """Requests received, excluding writes, which wait for Raft anyway."""
        self.watched_until = float("-inf")
        """Until this `time.monotonic`, a lock's holder may be waiting here. A hung sync must not leave it waiting."""


LOOP = LoopLoad()
"""The load of this process's one event loop."""
