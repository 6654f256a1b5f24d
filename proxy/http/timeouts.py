"""The timeouts of one request, for every HTTP version. Pure: the time is passed in, in seconds."""

from typing import Final

NEVER: Final = float("inf")
NOT_EXPIRED: Final = 0
REQUEST: Final = 1
"""The whole response took too long, counted from the end of the request."""
ATTEMPT: Final = 2
"""The response to one attempt did not start in time."""
IDLE: Final = 3
"""Neither side sent anything for too long."""


class Timeouts:
    """The running timeouts of one request. 0 disables a timeout."""

    def __init__(self, request_s: float, attempt_s: float, idle_s: float, now: float) -> None:
        self._request_s = request_s
        self._attempt_s = attempt_s
        self.attempt_covers_body = False
        """Whether the per-attempt timeout also covers the response body."""
        self.idle_s = idle_s
        self.active_at = now
        """When either side last sent something."""
        self.finish_by = NEVER
        self._respond_by = NEVER

    def await_response(self, now: float, *, sent: bool) -> None:
        """Start the timers that run once the request is complete. Idempotent.

        The per-attempt timer starts only if the request has been ``sent`` upstream.
        """
        if self._request_s and self.finish_by == NEVER:
            self.finish_by = now + self._request_s
        if sent and self._attempt_s and self._respond_by == NEVER:
            self._respond_by = now + self._attempt_s

    def end_attempt(self) -> None:
        """Cancel the per-attempt timeout, because the attempt has failed."""
        self._respond_by = NEVER

    def response_started(self) -> None:
        """Cancel the per-attempt timeout, or apply it to the rest of the response."""
        if self.attempt_covers_body and self._respond_by < self.finish_by:
            self.finish_by = self._respond_by
        self._attempt_s, self._respond_by = 0.0, NEVER

    def upgraded(self) -> None:
        """Keep only the idle timeout: the connection has switched protocols."""
        self.response_started()
        self._request_s, self.finish_by = 0.0, NEVER

    @property
    def deadline(self) -> float:
        """When the next timeout expires."""
        deadline = self.finish_by if self.finish_by < self._respond_by else self._respond_by
        if self.idle_s and self.active_at + self.idle_s < deadline:
            return self.active_at + self.idle_s
        return deadline

    def expired(self, now: float) -> int:
        """Return which timeout has expired: REQUEST, ATTEMPT, IDLE or NOT_EXPIRED."""
        if self.finish_by <= now:
            return REQUEST
        if self._respond_by <= now:
            return ATTEMPT
        return IDLE if self.idle_s and self.active_at + self.idle_s <= now else NOT_EXPIRED
