"""What outbound HTTP needs of an upstream's instances, whatever its version; :mod:`proxy.outbound` provides it."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Protocol

from proxy.errors import StreamRefused


class AnyLease(Protocol):
    """The use of an instance for one request, whatever the version of HTTP."""

    key: Hashable

    def failed(self, reason: str) -> None:
        """Report that the instance could not be reached."""
        ...

    def silent(self, reason: str) -> None:
        """Report that the instance took the request and did not answer it."""
        ...

    def answered(self, status: int) -> None:
        """Report a response with this status, or a gRPC status that corresponds to it."""
        ...

    def refusal(self, refused: StreamRefused) -> tuple[int, str] | None:
        """Report that the instance's sidecar refused the stream. Return the reply if every other one would refuse it
        too, else None."""
        ...


class AnyRouteDecision(Protocol):
    """The plan's settings for one request, whatever the version of HTTP; see
    :class:`proxy.router.routes.Way`."""

    request_timeout_s: float
    idle_timeout_s: float
    attempts_max: int
    """0: as the upstream's options say."""
    retry_statuses: frozenset[int]
    retry_resets: bool
