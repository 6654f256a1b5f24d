"""The progress of a secondary's replication, from which its status is derived."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass, field

from raftstate.clock import utc_now

POLL_WAIT_S = 2.0
"""How long the primary holds a request while nothing changes."""


@dataclass
class Progress:
    """What the leader knows about replication from the current primary."""

    index: int = 0
    """The primary's index that the objects correspond to. It is stored only when they change."""
    last_success: str = ""
    last_error: str = ""
    error_message: str = ""
    is_failing: bool = False
    conflicts: list[str] = field(default_factory=list)
    attempted: asyncio.Event = field(default_factory=asyncio.Event)
    """Set once the first attempt has ended."""


def timestamp() -> str:
    """Return the current time in RFC 3339."""
    return utc_now().isoformat().replace("+00:00", "Z")
