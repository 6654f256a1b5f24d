"""What outbound HTTP/2 needs of an upstream's instances; :mod:`proxy.clusters.h2_pool` provides it."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Protocol

from proxy.http.h1.head import Field
from proxy.http.h2.head import RequestHead
from proxy.http.h2.upstream import Http2UpstreamConnection
from proxy.net.channel import Channel
from proxy.router.instances import AnyLease, AnyRouteDecision


class Lease(AnyLease, Protocol):
    """The use of an instance for one request of HTTP/2. ``done`` ends it."""

    def ready_connection(self) -> Http2UpstreamConnection | None:
        """Return a connection that takes a stream now, or None: then :meth:`connect`."""
        ...

    async def connect(self) -> Http2UpstreamConnection:
        """Make a connection that takes a stream. Raises :class:`~proxy.errors.ConnectFailed` or OSError."""
        ...

    def done(self) -> None:
        """End the lease. Idempotent."""
        ...


class RouteDecision(AnyRouteDecision, Protocol):
    """The plan's settings for one request of HTTP/2."""

    retry_grpc: frozenset[bytes]

    def target(self, target: bytes) -> bytes:
        """Return the target to send."""
        ...

    def request_fields(self, fields: list[Field]) -> list[Field]:
        """Return the request's fields with the plan's changes."""
        ...

    def response_fields(self, fields: list[Field]) -> list[Field]:
        """Return the response's fields with the plan's changes."""
        ...


class InstancePool(Protocol):
    """The instances of one upstream, for HTTP/2."""

    def route(self, head: RequestHead, client: Channel) -> RouteDecision | None:
        """Return the plan's settings for a request; None when there is no plan."""
        ...

    def unavailable(self) -> str:
        """Return why no request can be sent now; empty when one can."""
        ...

    def pick(self, tried: set[Hashable], decision: RouteDecision | None) -> Lease | None:
        """Choose an instance for a request, outside ``tried``."""
        ...

    def why_none(self, decision: RouteDecision | None) -> str:
        """Return why :meth:`pick` finds no instance, where none was tried."""
        ...

    def refused(self, reason: str) -> None:
        """Report a request that was sent to no instance."""
        ...

    def retried(self) -> None:
        """Count a request that is sent again."""
        ...

    def may_retry(self) -> bool:
        """Take one retry from the budget."""
        ...
