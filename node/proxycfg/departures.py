"""Tracks instances that an upstream no longer routes to, until they are deregistered. Does no I/O.

A routing change does not affect calls in flight, but those calls must end promptly if their instance is deregistered
later. The agent therefore keeps watching such instances, and notifies the sidecar when one is deregistered.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from raftstate.model.clusters import service_key
from raftstate.model.sidecar import (
    FORMER_ENDPOINTS_MAX,
    Endpoint,
    Instances,
    Key,
    drains_after_deregistration,
    key_of,
)

DEPARTED_SERVICES_MAX = 50
"""Maximum number of services that are watched only because of former endpoints."""
DEREGISTERED_MAX = 256
"""How many of the most recently deregistered instances are sent to the sidecar with each upstream update."""


class Departures:
    """Tracks the instances that one upstream no longer routes to, and records which of them are deregistered."""

    def __init__(self) -> None:
        self._routed_to: Instances = {}
        self._unrouted: dict[Key, Endpoint] = {}
        """Instances that are no longer routed to, but are still registered."""
        self._deregistered: dict[Key, Endpoint] = {}

    @property
    def services(self) -> set[str]:
        """The services whose instances must be watched, by `service_key`."""
        return {_service_of(endpoint) for endpoint in self._unrouted.values()}

    @property
    def deregistered(self) -> tuple[Endpoint, ...]:
        """Instances that were removed from routing and then deregistered, oldest first."""
        return tuple(self._deregistered.values())

    def add_former_endpoints(self, endpoints: Iterable[Endpoint]) -> None:
        """Add instances that a sidecar stopped routing to before this agent process started, up to the limits."""
        services = self.services
        for endpoint in endpoints:
            key = key_of(endpoint)
            if key in self._routed_to or key in self._unrouted or key in self._deregistered:
                continue
            if _service_of(endpoint) not in services and len(services) >= DEPARTED_SERVICES_MAX:
                continue
            if len(self._unrouted) >= FORMER_ENDPOINTS_MAX:
                return
            services.add(_service_of(endpoint))
            self._unrouted[key] = endpoint

    def update(self, routed_to: Instances, registered: Mapping[str, Instances]) -> None:
        """Record the instances that are routed to, and detect deregistrations.

        ``registered`` has the registered instances of each watched service.
        """
        before, self._routed_to = self._routed_to, routed_to
        departed = before.keys() - routed_to.keys() if before is not routed_to else set()
        unrouted = self._unrouted | {key: before[key] for key in sorted(departed)}
        self._unrouted = {}
        if not unrouted and not self._deregistered:
            return
        registered_keys = set[Key]().union(*registered.values())
        for key, endpoint in unrouted.items():
            if key in routed_to or (endpoint.gateway and drains_after_deregistration(endpoint.service_id)):
                continue
            if _service_of(endpoint) in registered and key not in registered_keys:
                self._deregistered[key] = endpoint
            else:
                self._unrouted[key] = endpoint
        for key in registered_keys.intersection(self._deregistered):
            del self._deregistered[key]
        while len(self._deregistered) > DEREGISTERED_MAX:
            del self._deregistered[next(iter(self._deregistered))]


def _service_of(endpoint: Endpoint) -> str:
    return service_key(endpoint.service, endpoint.cluster)
