"""The command that expires remembered requests, and the parsing of proposal times."""

from __future__ import annotations

import datetime

from raftstate.state.commands import ForgetRequests
from raftstate.state.refusal import INVALID, Refused
from raftstate.state.step import Step

_EPOCH = datetime.datetime(1970, 1, 1, tzinfo=datetime.UTC)
_MICROSECOND = datetime.timedelta(microseconds=1)


def forget(step: Step, command: ForgetRequests) -> int:
    """Forget the outcome of old requests; return how many."""
    before = parse_time_us(command.before)
    if before is None:
        raise Refused(INVALID, f"'before' is not an RFC 3339 time with an offset: {command.before[:80]!r}")
    old = [request.request_id for request in step.store.requests.rows.values() if request.at_us < before]
    for request_id in old:
        step.store.requests.remove(request_id)
    return len(old)


def parse_time_us(text: str) -> int | None:
    """Parse an RFC 3339 time with an offset into microseconds since the epoch; None if it is invalid."""
    try:
        moment = datetime.datetime.fromisoformat(text)
        return None if moment.tzinfo is None else (moment - _EPOCH) // _MICROSECOND
    except (ValueError, OverflowError):
        return None
