"""Decides whether a failed request is sent again, and which error its caller gets if not."""

import time

from node.api.client.errors import ApiError, Busy, NoAgent, NoLeader, OutcomeUnknown, TimedOut
from proxy.logs.console import note
from raftstate.backoff import Backoff
from raftstate.model import reason_codes as reasons

ATTEMPT_S_MIN = 0.5


class Retries:
    """The attempts of one request. A method raises the request's error if there will be no further attempt."""

    def __init__(self, wait_s: float, *, is_write: bool, once: bool) -> None:
        """With ``once``, a write is not repeated after it may have been applied."""
        self._deadline = time.monotonic() + wait_s
        self._is_write = is_write
        self._once = once
        self._backoff = Backoff(0.05, 0.5, factor=1.6)
        self._attempt_started_at = 0.0
        self._attempt_s_min = ATTEMPT_S_MIN
        self._may_be_applied = False
        self._has_warned = False
        self.unconfirmed: ApiError | None = None
        """The error of the first attempt that may have applied the write."""

    def start_attempt(self) -> float:
        """Return how many seconds the attempt may take."""
        self._attempt_started_at = time.monotonic()
        return max(self._deadline - self._attempt_started_at, self._attempt_s_min)

    def after_no_agent(self, error: NoAgent) -> ApiError:
        """Return the problem of an attempt that was not sent. Only an unconfirmed write waits for the agent."""
        if not self._may_be_applied:
            raise error
        return OutcomeUnknown(f"{error}; an earlier attempt of this write may have been applied")

    def count_lost_connection(self) -> None:
        """Record that the attempt was sent, but got no response."""
        if self._is_write:
            self._may_be_applied = True

    def after_error_response(self, error: ApiError) -> ApiError:
        """Return the problem of an attempt that got an error response, if that is temporary."""
        if error.reason == reasons.RETRY_UNSAFE:
            self._once = True
        if self.unconfirmed is not None and error.reason in reasons.NO_PATH:
            raise self.unconfirmed
        if isinstance(error, TimedOut) and self._is_write:
            error = OutcomeUnknown(f"{error}; the write may or may not have been applied")
        if not isinstance(error, NoLeader | OutcomeUnknown | Busy):
            raise error
        if isinstance(error, Busy):  # a shorter retry would turn this error into a timeout
            self._attempt_s_min = max(self._attempt_s_min, time.monotonic() - self._attempt_started_at)
        if isinstance(error, OutcomeUnknown):
            self._may_be_applied = True
        if error.reason == reasons.LOST_QUORUM and not self._has_warned:
            self._has_warned = True
            note(f"{error}. Retrying until -wait expires")
        return error

    def delay_s_after(self, problem: ApiError) -> float:
        """Return the seconds until the next attempt."""
        delay_s = self._backoff.next_s()
        is_too_late = time.monotonic() + delay_s >= self._deadline
        if is_too_late or (self._once and self._may_be_applied):
            raise self._final_error(problem)
        if self._is_write and self._may_be_applied and self.unconfirmed is None:
            self.unconfirmed = problem
        return delay_s

    def _final_error(self, problem: ApiError) -> ApiError:
        if self._may_be_applied and not isinstance(problem, OutcomeUnknown):
            return OutcomeUnknown(f"{problem} (an earlier attempt may have been applied)")
        return problem
