"""A source and destination in ``/v1/mesh/traffic``, with their current failure rates. Pure.

The reported rates cover the last ten seconds, so they stay above zero for a while after the last failed call.
"""

from functools import cached_property

from node.observability.traffic import text_facts
from raftstate.model.proxy.observations import ABANDONED
from raftstate.model.proxy.traffic import NO_CAUSE, Refusal, RefusalCause
from raftstate.model.wire import Wire

RECOVERY_S = 4.0
"""Calls have recovered if the last call came this long after the last failure (two sidecar reports)."""
RECOVERY_INTERVALS = 3.0
"""For rare failures, recovery takes this multiple of the average time between two failures."""
RECOVERY_S_MAX = 8.0
"""Upper bound on the recovery time. As a burst of failures leaves the window, its last few look like rare failures.
"""
ABANDONED_NOISE = 0.2
"""Below this share of the calls, requests that their clients abandon are not a problem."""


class Time(float):
    """Seconds since the epoch, decoded from RFC 3339; 0 for never."""


NEVER = Time()


class Pair(Wire, frozen=True, dict=True):
    """The calls from one service to another."""

    source: str
    destination: str
    calls_per_second: float = 0.0
    errors_per_second: float = 0.0
    refusals_per_second: float = 0.0
    recent_calls: int = 0
    recent_errors: int = 0
    last_call: Time = NEVER
    last_error: Time = NEVER
    last_refusal: Time = NEVER
    last_audited: Time = NEVER
    refused_by: Refusal = Refusal()
    refusal_cause: RefusalCause = NO_CAUSE
    audited_by: Refusal = Refusal()
    failed_by: str = ""
    failed_on: str = ""
    failure_reason: str = ""

    @property
    def error_rate(self) -> float:
        """The admitted calls per second that fail now."""
        return current_rate(self.errors_per_second, self.last_error, self.last_call)

    @property
    def refusal_rate(self) -> float:
        """The calls per second that are rejected now."""
        return current_rate(self.refusals_per_second, self.last_refusal, self.last_call)

    @property
    def failure_rate(self) -> float:
        """The calls per second that fail or are rejected now."""
        return self.error_rate + self.refusal_rate

    @property
    def failure_text(self) -> str:
        """How the last failed call failed, and on which node if that is known."""
        return f"{self.failed_by} (on {self.failed_on})" if self.failed_on else self.failed_by

    @cached_property
    def rejection(self) -> text_facts.Rejection:
        """The facts of the last rejection."""
        return text_facts.rejection(self.refused_by, self.refusal_cause)

    @property
    def rejected_share(self) -> float:
        """The share of rejected calls among those that are rejected or succeed; 1 if calls no longer succeed."""
        successes = self.calls_per_second - self.errors_per_second
        if successes <= 0 or not self.last_refusal or self.last_refusal - self.last_call > RECOVERY_S:
            return 1.0
        return self.refusals_per_second / (self.refusals_per_second + successes)

    def is_active(self, now: float) -> bool:
        """Whether a call was admitted just now."""
        return now - self.last_call <= RECOVERY_S

    def is_noise(self, now: float) -> bool:
        """Whether the errors are only a few requests that their clients abandoned."""
        calls = self.calls_per_second
        errors = self.errors_per_second
        if not calls or not self.is_active(now):
            calls = self.recent_calls
            errors = self.recent_errors  # a stopped client's last calls dominate the rates
        return self.failure_reason == ABANDONED and errors < ABANDONED_NOISE * calls

    def refusals_have_stopped(self, now: float) -> bool:
        """Whether no call was rejected for a while, although the rate still counts some."""
        return bool(self.refusal_rate) and now - self.last_refusal > _recovery_s(self.refusal_rate)


def current_rate(rate: float, last_failure: float, last_call: float) -> float:
    """Return a rate of failures, or 0 if calls have succeeded for a while since the last one."""
    return 0.0 if rate and last_failure and last_call - last_failure > _recovery_s(rate) else rate


def _recovery_s(rate: float) -> float:
    return min(max(RECOVERY_S, RECOVERY_INTERVALS / rate), RECOVERY_S_MAX)
