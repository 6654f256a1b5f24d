"""Tells a server that is down from one whose port is blocked, which still calls the others. Pure.

Each server reads the clocks of the others every few seconds, even without a leader.
"""

from collections.abc import Mapping

RECENT_S = 8.0
"""A server that runs calls at least twice in this time."""
MARGIN_S = 3.0
"""The last call of a server that has stopped is less than this after its last response."""


class ServerCalls:
    """When each other server has last called this one, by Raft ID."""

    def __init__(self) -> None:
        self._called_at: dict[str, float] = {}

    def record(self, server: str, now: float) -> None:
        """Record a call, or that the server has responded to another one."""
        self._called_at[server] = now

    def unreachable(self, silent_s: Mapping[str, float], now: float) -> set[str]:
        """Return the servers that keep calling, given for how long each has not responded to Raft."""
        ages_s = {server: now - called_at for server, called_at in self._called_at.items()}
        return {
            server
            for server, age_s in ages_s.items()
            if age_s < RECENT_S and silent_s.get(server, 0.0) > age_s + MARGIN_S
        }
