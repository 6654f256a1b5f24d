"""The instances of the targets of one upstream's plan, kept current service by service.

A gateway's plan may have thousands of targets. A change of one service is worked on for that service alone.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import chain

import msgspec

from node.agent.departures import Departures
from node.agent.listed_instances import endpoints_in, instances_by_key, registered_protocol
from node.agent.views import HeldViews, View
from raftstate.model.filter import BadFilter
from raftstate.model.keyed_changes import changed_items, with_items
from raftstate.model.plan import Target
from raftstate.model.sidecar import Endpoint, Instances, by_key


class PlanInstances:
    """Follows the services that a plan routes to, and those with instances that it no longer routes to.

    The dictionaries that it exposes are replaced, never changed, and keep the objects that have not changed.
    """

    def __init__(self, held: HeldViews) -> None:
        self._held = held
        self.endpoints: dict[str, tuple[Endpoint, ...]] = {}
        """By target."""
        self.targets: dict[str, Target] = {}
        """The plan's, with the protocols that their instances have registered, which override those of entries."""
        self._wanted: Mapping[str, Target] = {}
        self._by_service: dict[str, dict[str, Target]] = {}
        self._protocols: dict[str, str] = {}
        self._bad_filters: dict[str, str] = {}
        self._views: dict[str, tuple[View, Callable[[], None]]] = {}
        self._registered: dict[str, Instances] = {}
        self._stale: set[str] = set()
        """Services whose instances or targets have changed."""
        self._dropped: set[str] = set()
        """Targets that have left the plan."""
        self._departures = Departures()
        self._followed: bool | None = None
        """The ``routed`` for which the departures are current; None after a change."""

    @property
    def protocol(self) -> str:
        """The protocol that the instances of all targets have registered, or ``""``."""
        registered = set(self._protocols.values())
        return registered.pop() if len(registered) == 1 else ""

    @property
    def bad_filter(self) -> str:
        """Why the filter of a subset cannot be applied; empty if all can."""
        return next(iter(self._bad_filters.values()), "")

    def prefetch(self, service: str) -> None:
        """Follow a service before the plan is known that most likely routes to it."""
        self._hold(service)

    def follow(self, targets: Mapping[str, Target]) -> bool:
        """Take a plan's targets and all changes of instances; return False while some are not known."""
        self._want(targets)
        if not all(self._views[service][0].known for service in self._stale if service in self._by_service):
            return False
        endpoints: dict[str, tuple[Endpoint, ...] | None] = dict.fromkeys(self._dropped)
        resolved: dict[str, Target | None] = dict.fromkeys(self._dropped)
        for service in sorted(self._stale):
            view = self._views[service][0]
            if view.known:
                self._registered[service] = instances_by_key(view)
            for id, target in self._by_service.get(service, {}).items():
                protocol = self._protocols[service] = registered_protocol(view)
                endpoints[id] = self._endpoints_of(id, target, view)
                now = msgspec.structs.replace(target, protocol=protocol) if protocol else target
                if id in resolved or self.targets.get(id) != now:
                    resolved[id] = now
        if self._stale or self._dropped:
            self._followed = None
        self._stale.clear()
        self._dropped.clear()
        self.endpoints, self.targets = with_items(self.endpoints, endpoints), with_items(self.targets, resolved)
        return True

    def remember(self, endpoints: Iterable[Endpoint]) -> None:
        """Take the instances that the sidecar's calls used before its stream began."""
        self._departures.remember(endpoints)
        for service in self._departures.services:
            self._hold(service)
        self._followed = None

    def deregistered(self, *, routed: bool) -> tuple[Endpoint, ...]:
        """Return the deregistered instances that calls once went to. ``routed``: whether they go to the targets now.

        Services that are neither targets nor needed for this any more are released.
        """
        if self._followed is not routed:
            self._followed = routed
            self._departures.follow(self._routed_to() if routed else {}, self._registered)
            for service in self._views.keys() - self._by_service.keys() - self._departures.services:
                self._release(service)
        return self._departures.deregistered

    def close(self) -> None:
        """Release all views."""
        for service in tuple(self._views):
            self._release(service)

    def _want(self, targets: Mapping[str, Target]) -> None:
        before, self._wanted = self._wanted, targets
        for id, target in changed_items(before, targets).items():
            if (old := before.get(id)) is not None:
                self._dropped.add(id)
                self._bad_filters.pop(id, None)
                del self._by_service[old.service][id]
                if not self._by_service[old.service]:
                    del self._by_service[old.service]
                    self._protocols.pop(old.service, None)
            if target is not None:
                self._by_service.setdefault(target.service, {})[id] = target
                self._hold(target.service)

    def _endpoints_of(self, id: str, target: Target, view: View) -> tuple[Endpoint, ...]:
        self._bad_filters.pop(id, None)
        try:
            return endpoints_in(view, target)
        except BadFilter as error:
            self._bad_filters[id] = str(error)
            return ()

    def _routed_to(self) -> Instances:
        if len(self._wanted) == 1 and not (only := next(iter(self._wanted.values()))).subset:
            return self._registered[only.service]  # keyed already, which counts for thousands of instances
        return by_key(chain.from_iterable(self.endpoints.values()))

    def _hold(self, service: str) -> None:
        if service not in self._views:
            view = self._held.hold("health.connect", {"service": service})
            self._views[service] = view, view.listen(partial(self._stale.add, service))
        self._stale.add(service)

    def _release(self, service: str) -> None:
        view, stop_listening = self._views.pop(service)
        stop_listening()
        self._held.release(view)
        self._stale.discard(service)
        self._registered.pop(service, None)
