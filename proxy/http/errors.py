"""Errors of HTTP messages, and the local replies for failed exchanges."""

from typing import Final

from proxy.errors import ProxyError
from proxy.http import timeouts
from proxy.message.headers import NO_HEADERS, headers_of
from proxy.message.local_reply import (
    BAD_REQUEST,
    IDLE_STREAM,
    IDLE_TIMEOUT,
    OUT_OF_MEMORY,
    STREAM_TIMEOUT,
    UPSTREAM_TIMEOUT,
    LocalReply,
    Reason,
)

UNUSED_STREAM_S: Final = 60.0
"""An idle timeout of at least this length is assumed to close only streams that are no longer in use."""
_ALLOW: Final = headers_of([(b"allow", b"GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS")])


class BadRequest(ProxyError):
    """A request that is rejected with ``status`` and the error message."""

    def __init__(self, status: int, text: str, reason: Reason = BAD_REQUEST) -> None:
        super().__init__(text)
        self.status = status
        self.reason = reason

    def reply(self) -> LocalReply:
        """Return the local reply for the client."""
        return LocalReply(self.status, self.reason, str(self), _ALLOW if self.status == 405 else NO_HEADERS)


class BadResponse(ProxyError):
    """An invalid response. The client gets a 502 with the error message."""


class OutOfMemoryBudget(BadResponse):
    """The memory budget has no room for an incomplete response head."""

    def reply(self) -> LocalReply:
        """Return the local reply for the client."""
        return LocalReply(503, OUT_OF_MEMORY, str(self))


class DiscardedResponse(BadResponse):
    """The response was discarded because its status triggers a retry."""


def describe_failure(error: Exception | None, *, started: bool) -> str:
    """Describe how a server's connection ended before its response was complete.

    ``error`` is None if the server closed it. ``started``: whether any part of a response had arrived.
    """
    if error is not None and not isinstance(error, ConnectionError):
        return str(error) or type(error).__name__
    how = "closed" if error is None else "reset"
    return f"it {how} the connection {'during its response' if started else 'without a response'}"


def timeout_reply(service: str, expired: int, limits: timeouts.Timeouts) -> LocalReply:
    """Return the reply to a request to ``service`` that timed out. ``expired`` identifies the timeout."""
    if expired == timeouts.IDLE:
        return LocalReply(504, IDLE_TIMEOUT, f"{service!r}: idle timeout after {limits.idle_s:g} s")
    return LocalReply(504, UPSTREAM_TIMEOUT, f"{service!r} did not respond in time")


def stream_timeout_reply(service: str, expired: int, limits: timeouts.Timeouts) -> LocalReply:
    """Like :func:`timeout_reply`, for a response that has started. Only a gRPC client can still receive it."""
    if expired != timeouts.IDLE:
        return LocalReply(504, STREAM_TIMEOUT, f"{service!r} did not complete its response in time")
    reason = IDLE_STREAM if limits.idle_s >= UNUSED_STREAM_S else STREAM_TIMEOUT
    return LocalReply(504, reason, f"{service!r}: idle timeout after {limits.idle_s:g} s")
