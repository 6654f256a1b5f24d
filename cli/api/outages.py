"""Lets a command that follows long work outlast an election or the restart of an agent."""

from collections.abc import Callable

from cli.errors import NoAgent, NoLeader
from node.waiting import polls


def read_patiently[T](read: Callable[[], T], timeout_s: float, interval_s: float) -> T:
    """Repeat a read while there is no agent or no leader. Raises its last error at the timeout."""
    for _ in polls(timeout_s, interval_s, what="the agent and a leader"):
        try:
            return read()
        except (NoAgent, NoLeader) as error:
            outage = error
    raise outage
