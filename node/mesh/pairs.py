"""The current failure rates and failure reason of a pair in ``/v1/mesh/traffic``. Pure.

The reported rates cover the last ten seconds, so they stay above zero for a while after the last failed call.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import datetime
from typing import Any

from raftstate.model.traffic import CONNECT_FAILED, INJECTED_FAULT, NO_RESPONSE, SERVER_ERROR

SETTLED_S = 4.0
"""Calls have recovered if the last call came this long after the last failure (two sidecar reports)."""
GAPS = 3.0
"""For rare failures, recovery takes this multiple of the average time between two failures."""
SETTLED_S_MAX = 8.0
"""Upper bound on the recovery time. As a burst of failures leaves the window, its last few look like rare failures.
"""
_PHRASES_BEFORE_0_4 = (
    ("on purpose", INJECTED_FAULT),
    ("took no connection", CONNECT_FAILED),
    (" answered 5", SERVER_ERROR),
    ("gave no whole answer", NO_RESPONSE),
    ("did not answer", NO_RESPONSE),
)
"""Releases before 0.4.0 report a failure only as text. The first phrase that it contains gives the reason code."""


def errors_per_s(pair: Mapping[str, Any]) -> float:
    """Return the current rate of admitted calls that fail."""
    return _unless_over(float(pair["ErrorsPerSecond"]), pair["LastError"], pair["LastCall"])


def refusals_per_s(pair: Mapping[str, Any]) -> float:
    """Return the current rate of rejected calls."""
    return _unless_over(float(pair["RefusalsPerSecond"]), pair["LastRefusal"], pair["LastCall"])


def failing_per_s(pair: Mapping[str, Any]) -> float:
    """Return the current rate of calls that fail or are rejected."""
    return errors_per_s(pair) + refusals_per_s(pair)


def failure_reason(pair: Mapping[str, Any]) -> str:
    """Return the reason code of the last failure; empty if it is unknown."""
    if code := pair.get("FailureReason"):
        return str(code)
    return next((code for phrase, code in _PHRASES_BEFORE_0_4 if phrase in pair["FailedBy"]), "")


def _unless_over(rate: float, failure: str, call: str) -> float:
    if not rate or not failure or not call:
        return rate
    since_s = (datetime.fromisoformat(call) - datetime.fromisoformat(failure)).total_seconds()
    return 0.0 if since_s > min(max(SETTLED_S, GAPS / rate), SETTLED_S_MAX) else rate
