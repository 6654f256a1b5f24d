"""Circuit breaking: the limits on a cluster's requests in flight, pending requests and connections. Pure."""

from typing import Protocol

from proxy.clusters.cluster import Cluster
from proxy.clusters.retry_budget import RetryBudget
from proxy.http.options import OutboundOptions


class QueuedRequest(Protocol):
    """A request that waits for a connection slot."""

    def admitted(self) -> None:
        """Called when a slot has been reserved for the request."""


class DisplaceableRequest(Protocol):
    """A pending request whose client has half-closed the connection."""

    def displace(self) -> None:
        """Reject the request, to make room for another."""


class CircuitBreaker:
    """Tracks the usage of one cluster's limits, across all HTTP versions."""

    def __init__(self, cluster: Cluster, service: str = "") -> None:
        """If ``service`` is set, only the requests for that service at a gateway's listener are counted."""
        self._cluster = cluster
        self._service = service
        self.retries: RetryBudget = RetryBudget() if service else cluster.retries
        self.in_flight = 0
        self.pending = 0
        """Requests that wait for a slot, or for their connection to be established."""
        self.slots_in_use = 0
        """Connection slots taken. A request takes one if it needs a connection of its own, as in HTTP/1.1."""
        self.displaceable: dict[DisplaceableRequest, None] = {}
        """Pending requests of half-closed clients, which may be gone. They are evicted when the queue is full."""
        self._queue: dict[QueuedRequest, None] = {}
        self._admitting = False
        self._is_stalled = False

    @property
    def options(self) -> OutboundOptions:
        """The limits that currently apply."""
        overrides = self._cluster.overrides
        return overrides.get(self._service, self._cluster.options) if overrides else self._cluster.options

    @property
    def may_wait(self) -> bool:
        """Whether one more request may be pending."""
        return self.pending < self.options.pending_max

    def make_room(self) -> bool:
        """Return whether one more request may be pending, after displacing another if necessary."""
        if self.displaceable and not self.may_wait:
            next(iter(self.displaceable)).displace()
        return self.may_wait

    def acquire_slot(self) -> bool:
        """Take a connection slot if one is free."""
        if self.slots_in_use >= self.options.connections_max:
            return False
        self.slots_in_use += 1
        return True

    def release_slot(self) -> None:
        """Release a connection slot, which goes to the oldest queued request."""
        self.slots_in_use -= 1
        if self._queue:
            self.admit_queued()

    def enqueue(self, request: QueuedRequest) -> None:
        """Queue a request for a connection slot."""
        self._queue[request] = None
        self.pending += 1

    def dequeue(self, request: QueuedRequest) -> None:
        """Remove a request from the queue."""
        del self._queue[request]
        self.pending -= 1

    def check_stalled(self) -> bool:
        """Return whether requests have been queued since the last check, without any of them getting a slot."""
        was_stalled = self._is_stalled
        self._is_stalled = bool(self._queue)
        return was_stalled and self._is_stalled

    def admit_queued(self) -> None:
        """Give free connection slots to queued requests."""
        if self._admitting:
            return  # avoids deep recursion when admitted requests finish immediately
        self._admitting = True
        try:
            while self._queue and self.acquire_slot():
                request = next(iter(self._queue))
                self.dequeue(request)
                self._is_stalled = False
                request.admitted()
        finally:
            self._admitting = False
