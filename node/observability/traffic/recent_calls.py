"""Which of the observed calls belong to a period. Pure.

A *pair* is an item of ``Pairs`` in ``/v1/mesh/seen``. ``since`` is a Unix time.

A request counts for as long as it is in flight, such as a stream. ``-since`` skips the requests that have ended
earlier, even if their connection is still open. If a caller has no request in the period, those of the minute before
count, because reports take time.
"""

from collections.abc import Mapping
from typing import Any

from node.observability.traffic.merge import time_text

REPORTED_S = 60.0
"""Maximum delay between a request and the time its call is counted."""


def is_recent(pair: Mapping[str, Any], since: float) -> bool:
    """Whether a pair has made a call since then, or has an open connection."""
    return bool(pair["Active"]) or (bool(pair["Calls"]) and pair["LastCall"] >= time_text(since))


def requests_since(pair: Mapping[str, Any], since: float) -> list[Mapping[str, Any]]:
    """Return a pair's requests that were in flight since then. If there is none, its reports may be late."""
    for start in (time_text(since), time_text(max(0.0, since - REPORTED_S))):
        if found := [row for row in pair["Requests"] if max(row["LastSeen"], row.get("LastInFlight", "")) >= start]:
            return found
    return []


def recent_requests(pair: Mapping[str, Any], since: float) -> list[Mapping[str, Any]]:
    """Return the requests to learn from. A caller that has only kept an idle connection keeps its older ones."""
    return requests_since(pair, since) or [row for row in pair["Requests"] if row["Method"]]


def path_of(request: Mapping[str, Any]) -> str:
    """Return a request's path, pattern or start; empty if it is unknown."""
    return str(request.get("Pattern") or request.get("Start") or request["Path"])
