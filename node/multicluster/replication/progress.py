"""The progress of a secondary's replication, from which its status is derived."""

import asyncio
import math
from datetime import timedelta

import msgspec

from raftstate.clock import utc_now
from raftstate.model.values.times import format_time

POLL_WAIT_S = 2.0
"""How long the primary holds a request while nothing changes."""
OVERDUE_S = POLL_WAIT_S + 1.0
"""The primary reports each change at once, so there is no lag until its response is overdue."""


class Progress(msgspec.Struct):
    """What the leader knows about replication from the current primary."""

    index: int = 0
    """The primary's index that the objects correspond to. It is stored only when they change."""
    last_success: str = ""
    """When the primary had ``index``, by this server's clock. On a slow link, that is long before it arrived."""
    succeeded_at: float = -math.inf
    """When the last successful attempt ended, by the loop's clock."""
    last_error: str = ""
    error_message: str = ""
    is_failing: bool = False
    is_link_down: bool = False
    """Whether the last error was that there is no link."""
    is_recovering: bool = False
    """Whether the cause of the last error has gone, and the missed changes are being read."""
    conflicts: list[str] = msgspec.field(default_factory=list)
    attempted: asyncio.Event = msgspec.field(default_factory=asyncio.Event)
    """Set once the first attempt has ended."""


def timestamp(age_s: float = 0.0) -> str:
    """Return the current time, or an earlier one, in RFC 3339."""
    return format_time(utc_now() - timedelta(seconds=age_s), "auto")
