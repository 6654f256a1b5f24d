"""Tells failed TCP calls from successful ones, by who ended them and who had sent data last.

The proxy does not know the application's protocol, and each of these outcomes is normal in some protocol. So they are
reported only where they replace successful calls (`FailureStreak.is_unusual`).
"""

import struct
from enum import Enum, auto
from typing import NamedTuple

from raftstate.model.proxy import observations
from raftstate.model.proxy.observations import ABANDONED_MIN_S

YOUNG_S = 5.0
"""An older connection is probably pooled, so it is reset whenever its instance stops."""
_LAST_DATA_RECEIVED = struct.Struct("=52xI")
"""``tcpi_last_data_recv`` of Linux's ``tcp_info``, in milliseconds."""


class EndedBy(Enum):
    """What ended a connection."""

    CLIENT = auto()
    SERVER_CLOSE = auto()
    SERVER_RESET = auto()


class Ending(NamedTuple):
    """The state of a connection when one side ended it."""

    by: EndedBy
    age_s: float
    expects_response: bool
    """Whether the client has sent data, or the server usually speaks first."""
    has_response: bool
    unanswered_s: float = 0.0
    """With ``has_response``: for how long the client's last data has had no response."""


class Failure(NamedTuple):
    """Why a call failed."""

    reason: str
    message: str


def failure_of(ending: Ending, instance: str) -> Failure | None:
    """Return how a call to ``instance`` has failed, if it has."""
    if ending.by is EndedBy.CLIENT:
        return _abandonment(ending, instance)
    if ending.has_response:
        if ending.by is EndedBy.SERVER_RESET and ending.age_s < YOUNG_S:
            return Failure(observations.INTERRUPTED, f"the connection to {instance} was reset during the response")
        return None
    if not ending.expects_response:
        return None
    verb = "reset" if ending.by is EndedBy.SERVER_RESET else "closed"
    return Failure(observations.CLOSED_EARLY, f"the connection to {instance} was {verb} before any response")


def _abandonment(ending: Ending, instance: str) -> Failure | None:
    if ending.has_response:
        if ending.unanswered_s < ABANDONED_MIN_S:
            return None
        message = f"the client left after {instance} had not responded to its data for {ending.unanswered_s:.1f} s"
        return Failure(observations.UNFINISHED, message)
    if not ending.expects_response or ending.age_s < ABANDONED_MIN_S:
        return None
    message = f"the client closed its connection after {ending.age_s:.1f} s without a response from {instance}"
    return Failure(observations.ABANDONED, message)


def silence_s(tcp_info: bytes | None) -> float:
    """Return how long ago a socket received data; 0 if unknown. The kernel knows, so relaying needs no clock."""
    if tcp_info is None or len(tcp_info) < _LAST_DATA_RECEIVED.size:
        return 0.0
    return float(_LAST_DATA_RECEIVED.unpack_from(tcp_info)[0]) / 1000
