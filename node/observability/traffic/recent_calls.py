"""Which of the observed calls belong to a period. Pure.

A *pair* is an item of ``Pairs`` in ``/v1/mesh/seen``. ``since`` is a Unix time.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from node.observability.traffic.merge import time_text

REPORTED_S = 60.0
"""Maximum delay between a request and the time its call is counted."""


def is_recent(pair: Mapping[str, Any], since: float) -> bool:
    """Whether a pair has made a call since then, or has an open connection."""
    return bool(pair["Active"]) or (bool(pair["Calls"]) and pair["LastCall"] >= time_text(since))


def recent_requests(pair: Mapping[str, Any], since: float) -> list[Mapping[str, Any]]:
    """Return a pair's requests since then. If there is none, the requests behind its calls are unknown."""
    for start in (time_text(since), time_text(max(0.0, since - REPORTED_S))):
        # On an open connection, a request that started long ago may still be in flight.
        if found := [
            row for row in pair["Requests"] if row["LastSeen"] >= start or (pair["Active"] and row["Method"])
        ]:
            return found
    return []
