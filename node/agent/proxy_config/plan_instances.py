"""The instances of the targets in one upstream's plan, updated one service at a time.

A gateway's plan may have thousands of targets, so a change to one service recomputes only that service. Services
are identified by `service_key`, which includes their cluster.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import partial
from itertools import chain

import msgspec

from node.backend.interface import ViewEvent
from node.backend.selection.listed_instances import (
    called_endpoints,
    declared_ports,
    endpoints_in,
    instances_by_key,
    instances_query,
    registered_protocol,
)
from node.backend.selection.named_ports import port_protocol
from node.backend.state_reads.live_views import View, ViewSet
from raftstate.model.proxy.plan import Target
from raftstate.model.proxy.sidecar import (
    FORMER_ENDPOINTS_MAX,
    Endpoint,
    Instances,
    Key,
    by_key,
    drains_after_deregistration,
    key_of,
)
from raftstate.model.values.clusters import describe_service, peer_of, service_key, split_service_key
from raftstate.model.values.filter import BadFilter
from raftstate.model.values.keyed_changes import changed_items, with_items
from raftstate.model.values.listener_name import is_listener

DEPARTED_SERVICES_MAX = 50
"""Maximum number of services that are watched only because of former endpoints."""
DEREGISTERED_MAX = 256
"""How many of the most recently deregistered instances are sent to the sidecar with each upstream update."""


class PlanInstances:
    """Watches the services that a plan routes to, and former targets whose instances recently received calls.

    The exposed dictionaries are replaced rather than mutated. Unchanged values keep their object identity.
    """

    def __init__(self, view_set: ViewSet) -> None:
        self._view_set = view_set
        self.endpoints: dict[str, tuple[Endpoint, ...]] = {}
        """The endpoints of each target."""
        self.targets: dict[str, Target] = {}
        """The plan's targets. A protocol registered by their instances overrides configuration entries."""
        self.remote_services: list[tuple[str, str]] = []
        """The service and cluster of the targets in other clusters."""
        self.in_any_spelling = ""
        """A service whose targets keep the instances of all its spellings. Set it before the first `update`."""
        self._unknown: set[str] = set()
        """The plan's services whose instances have not been received."""
        self._plan_targets: Mapping[str, Target] = {}
        self._by_service: dict[str, dict[str, Target]] = {}
        self._protocols: dict[str, str] = {}
        self._uses_failing = False
        self._views: dict[str, tuple[View, Callable[[], None]]] = {}
        self._registered: dict[str, Instances] = {}
        self._stale: set[str] = set()
        """Services whose instances or targets have changed."""
        self._dropped: set[str] = set()
        """Targets that have left the plan."""
        self._departures = Departures()
        self._last_routed: bool | None = None
        """The value of ``routed`` with which the departures were last updated; None if they are stale."""

    @property
    def protocol(self) -> str:
        """The protocol that the instances of all targets have registered, or ``""``."""
        protocols = {
            protocol
            for service, protocol in self._protocols.items()
            if not self._views[service][0].cluster or self._views[service][0].rows  # an outage must not change it
        }
        return protocols.pop() if len(protocols) == 1 else ""

    @property
    def remote_error(self) -> str:
        """Why there are no endpoints, if all targets are in linked clusters."""
        error = ""
        for service in self._by_service:
            view = self._views[service][0]
            if not view.cluster or view.rows:
                return ""
            cause = ", or is not exported" if peer_of(view.cluster) else ""
            text = f"{describe_service(*split_service_key(service))} has no instance with a sidecar{cause}"
            error = error or view.error or text
        return error

    @property
    def is_stale(self) -> bool:
        """Whether there are instances that the last `update` has not seen."""
        return bool(self._stale)

    def use_failing(self, uses_failing: bool) -> None:
        """Set whether instances that fail a check are a last resort, from the next `update` on."""
        if uses_failing != self._uses_failing:
            self._uses_failing = uses_failing
            self._stale.update(self._by_service)

    def prefetch(self, service: str) -> None:
        """Start watching a service that the plan will probably route to, before the plan is known."""
        self._acquire(service)

    def update(self, targets: Mapping[str, Target], *, allow_unknown: bool = False) -> bool:
        """Apply a plan's targets and all instance changes. Return False while some instances are unknown.

        With ``allow_unknown``, such services have no endpoints until their instances are received.
        """
        self._set_targets(targets)
        self._unknown = {
            service
            for service in chain(self._stale, self._unknown)
            if service in self._by_service and not self._views[service][0].is_loaded
        }
        if self._unknown and not allow_unknown:
            return False
        endpoints: dict[str, tuple[Endpoint, ...] | None] = dict.fromkeys(self._dropped)
        changed_targets: dict[str, Target | None] = dict.fromkeys(self._dropped)
        for service in sorted(self._stale):
            view = self._views[service][0]
            if view.is_loaded or service in self._unknown:
                self._registered[service] = instances_by_key(view)
            for id, target in self._by_service.get(service, {}).items():
                protocol = port_protocol(target, declared_ports(view)) if target.port_protocols else ""
                protocol = protocol or registered_protocol(view)
                self._protocols[service] = protocol
                endpoints[id] = self._endpoints_of(target, view)
                current = msgspec.structs.replace(target, protocol=protocol) if protocol else target
                if id in changed_targets or self.targets.get(id) != current:
                    changed_targets[id] = current
        if self._stale or self._dropped:
            self._last_routed = None
        self._stale.clear()
        self._dropped.clear()
        self.endpoints = with_items(self.endpoints, endpoints)
        self.targets = with_items(self.targets, changed_targets)
        return True

    def add_former_endpoints(self, endpoints: Iterable[Endpoint]) -> None:
        """Record the instances that the sidecar used before its stream opened."""
        self._departures.add_former_endpoints(endpoints)
        for service in self._departures.services:
            self._acquire(service)
        self._last_routed = None

    def deregistered(self, *, routed: bool) -> tuple[Endpoint, ...]:
        """Return the deregistered instances that previously received calls.

        ``routed`` is whether calls currently go to the targets. Services that are no longer needed are released.
        """
        if self._last_routed is not routed:
            self._last_routed = routed
            self._departures.update(self._routed_to() if routed else {}, self._registered)
            for service in self._departures.services - self._views.keys():
                self._acquire(service)  # the identity of a pod that has left a Kubernetes Service
            for service in self._views.keys() - self._by_service.keys() - self._departures.services:
                self._release(service)
        return self._departures.deregistered

    def close(self) -> None:
        """Release all views."""
        for service in tuple(self._views):
            self._release(service)

    def _set_targets(self, targets: Mapping[str, Target]) -> None:
        before = self._plan_targets
        self._plan_targets = targets
        changes = changed_items(before, targets)
        if any(item is not None and item.cluster for id in changes for item in (before.get(id), changes[id])):
            self.remote_services = sorted({(item.service, item.cluster) for item in targets.values() if item.cluster})
        for id, target in changes.items():
            if (old := before.get(id)) is not None:
                self._dropped.add(id)
                del self._by_service[_service_of(old)][id]
                if not self._by_service[_service_of(old)]:
                    del self._by_service[_service_of(old)]
                    self._protocols.pop(_service_of(old), None)
            if target is not None:
                self._by_service.setdefault(_service_of(target), {})[id] = target
                self._acquire(_service_of(target))

    def _endpoints_of(self, target: Target, view: View) -> tuple[Endpoint, ...]:
        select = endpoints_in if target.service == self.in_any_spelling else called_endpoints
        try:
            return select(view, target, uses_failing=self._uses_failing or view.is_outdated)
        except BadFilter:  # only this target is empty, and the diagnosis names its filter
            return ()

    def _routed_to(self) -> Instances:
        target = next(iter(self._plan_targets.values())) if len(self._plan_targets) == 1 else None
        if target is not None and not (target.subset or target.port):
            return self._registered[_service_of(target)]  # already keyed, which matters with thousands of instances
        return by_key(chain.from_iterable(self.endpoints.values()))

    def _acquire(self, service: str) -> None:
        if service not in self._views:
            name, cluster = split_service_key(service)
            if cluster:
                view = self._view_set.acquire(instances_query(cluster), {"service": name}, cluster=cluster)
            elif is_listener(service):  # a synthetic service, which never has instances
                view = View("health.connect", {"service": service})
                view.apply(ViewEvent(0, True, {}))
            else:
                view = self._view_set.acquire("health.connect", {"service": service})
            self._views[service] = view, view.listen(partial(self._stale.add, service))
        self._stale.add(service)

    def _release(self, service: str) -> None:
        view, stop_listening = self._views.pop(service)
        stop_listening()
        self._view_set.release(view)
        self._stale.discard(service)
        self._registered.pop(service, None)


def _service_of(item: Target | Endpoint) -> str:
    return service_key(item.service, item.cluster)


def _instance_key(key: Key) -> Key:
    """Return a key without its named port. It may be a plain tuple; see `by_key`."""
    return Key(*key[:-1])


def _key_order(key: Key) -> tuple[object, ...]:
    """Return a sort key. An unset port name cannot be compared with a name."""
    return *key[:-1], key[-1] or ""


class Departures:
    """Tracks the instances that one upstream no longer routes to, and records which of them are deregistered.

    A routing change does not affect calls in flight, but they must end promptly if their instance is deregistered
    later. The agent therefore keeps watching such instances, and notifies the sidecar.
    """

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
        before = self._routed_to
        self._routed_to = routed_to
        departed = before.keys() - routed_to.keys() if before is not routed_to else set()
        unrouted = self._unrouted | {key: before[key] for key in sorted(departed, key=_key_order)}
        self._unrouted = {}
        if not unrouted and not self._deregistered:
            return
        registered_keys = set[Key]().union(*registered.values())
        for key, endpoint in unrouted.items():
            if key in routed_to or (endpoint.gateway and drains_after_deregistration(endpoint.service_id)):
                continue
            if _service_of(endpoint) in registered and _instance_key(key) not in registered_keys:
                self._deregistered[key] = endpoint
            else:
                self._unrouted[key] = endpoint
        for key in [key for key in self._deregistered if _instance_key(key) in registered_keys]:
            del self._deregistered[key]
        while len(self._deregistered) > DEREGISTERED_MAX:
            del self._deregistered[next(iter(self._deregistered))]
