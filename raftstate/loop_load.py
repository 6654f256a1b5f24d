"""Counts the requests that the event loop serves in addition to Raft.

A server's Raft, API, RPC and DNS share one loop, so blocking it delays all of them.
"""

from __future__ import annotations


class LoopLoad:
    """A plain counter, so that it costs almost nothing per request."""

    __slots__ = ("requests",)

    def __init__(self) -> None:
        self.requests = 0
        """Requests received, excluding writes, which wait for Raft anyway."""


LOOP = LoopLoad()
"""The load of this process's one event loop."""
