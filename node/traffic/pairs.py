"""The current failure rates and failure reason of a source-destination pair in ``/v1/mesh/traffic``. Pure.

The reported rates cover the last ten seconds, so they stay above zero for a while after the last failed call.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any

import msgspec

from node.traffic import older
from raftstate.model.observations import ABANDONED
from raftstate.model.traffic import NO_CAUSE, RefusalCause

RECOVERY_S = 4.0
"""Calls have recovered if the last call came this long after the last failure (two sidecar reports)."""
RECOVERY_INTERVALS = 3.0
"""For rare failures, recovery takes this multiple of the average time between two failures."""
RECOVERY_S_MAX = 8.0
"""Upper bound on the recovery time. As a burst of failures leaves the window, its last few look like rare failures.
"""
ABANDONED_NOISE = 0.2
"""Below this share of the calls, requests that their clients abandon are not a problem."""


def errors_per_s(pair: Mapping[str, Any]) -> float:
    """Return the current rate of admitted calls that fail."""
    return _current_rate(float(pair["ErrorsPerSecond"]), pair["LastError"], pair["LastCall"])


def is_noise(pair: Mapping[str, Any], now: float) -> bool:
    """Whether the errors are only a few requests that their clients abandoned. ``now``: seconds since the epoch."""
    if failure_reason(pair) != ABANDONED:
        return False
    calls, errors = pair["CallsPerSecond"], pair["ErrorsPerSecond"]
    if not calls or (pair["LastCall"] and now - datetime.fromisoformat(pair["LastCall"]).timestamp() > RECOVERY_S):
        calls, errors = pair["RecentCalls"], pair["RecentErrors"]  # a stopped client's last calls dominate the rates
    return bool(errors < ABANDONED_NOISE * calls)


def refusals_per_s(pair: Mapping[str, Any]) -> float:
    """Return the current rate of rejected calls."""
    return _current_rate(float(pair["RefusalsPerSecond"]), pair["LastRefusal"], pair["LastCall"])


def seconds_since_refusals(pair: Mapping[str, Any], now: float) -> float | None:
    """Return how long ago calls stopped being rejected; None if it is too early to say that they have."""
    if not (rate := refusals_per_s(pair)) or not pair["LastRefusal"]:
        return None
    since_s = now - datetime.fromisoformat(pair["LastRefusal"]).timestamp()
    return since_s if since_s > _recovery_s(rate) else None


def rejected_share(pair: Mapping[str, Any]) -> float:
    """Return the share of rejected calls among those that are rejected or succeed; 1 if calls no longer succeed."""
    successes = pair["CallsPerSecond"] - pair["ErrorsPerSecond"]
    if successes <= 0 or not pair["LastCall"] or not pair["LastRefusal"]:
        return 1.0
    gap = datetime.fromisoformat(pair["LastRefusal"]) - datetime.fromisoformat(pair["LastCall"])
    if gap.total_seconds() > RECOVERY_S:
        return 1.0
    return float(pair["RefusalsPerSecond"] / (pair["RefusalsPerSecond"] + successes))


def failing_per_s(pair: Mapping[str, Any]) -> float:
    """Return the current rate of calls that fail or are rejected."""
    return errors_per_s(pair) + refusals_per_s(pair)


def failure_reason(pair: Mapping[str, Any]) -> str:
    """Return the reason code of the last failure; empty if it is unknown."""
    return str(pair.get("FailureReason") or older.failure_reason(pair["FailedBy"]))


def refusal_of(pair: Mapping[str, Any]) -> tuple[str, RefusalCause]:
    """Return the reason code of the last rejection, and its cause."""
    code, cause = pair["RefusedBy"]["Reason"], msgspec.convert(pair.get("RefusalCause", {}), RefusalCause)
    return (code, cause) if cause != NO_CAUSE else older.refusal(code, pair["RefusedBy"]["Text"])


def overflow_of(pair: Mapping[str, Any]) -> str:
    """Return which of the caller's circuit breakers is rejecting calls; empty if none is."""
    code, cause = refusal_of(pair)
    return cause.detail.removeprefix("has ") if code == "unavailable" and cause.entry and refusals_per_s(pair) else ""


def _current_rate(rate: float, failure: str, call: str) -> float:
    if not rate or not failure or not call:
        return rate
    since_s = (datetime.fromisoformat(call) - datetime.fromisoformat(failure)).total_seconds()
    return 0.0 if since_s > _recovery_s(rate) else rate


def _recovery_s(rate: float) -> float:
    return min(max(RECOVERY_S, RECOVERY_INTERVALS / rate), RECOVERY_S_MAX)
