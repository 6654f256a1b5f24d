"""The instances of one upstream, as the catalog lists them and as this proxy has found them. Pure."""

from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from proxy.clusters.shares import Standing
from raftstate.model.proxy.breakdown import instance_name
from raftstate.model.proxy.sidecar import Endpoint, Key, key_of
from raftstate.model.proxy.sidecar_changes import difference

if TYPE_CHECKING:
    from proxy.clusters.balancer import Balancer


class Instance:
    """An endpoint and its locally observed health. The router keeps ``active`` up to date."""

    def __init__(self, endpoint: Endpoint, owner: Balancer, since: float) -> None:
        self.endpoint = endpoint
        self.owner = owner
        self.since = since
        """When it was first seen healthy, for slow start."""
        self.key = key_of(endpoint)
        self.name = instance_name(endpoint.service_id, endpoint.node)
        self.active = 0
        """Connections established or being made."""
        self.standing = Standing()
        self.stats = self.standing.stats
        self.failures = 0
        """Consecutive connection failures."""
        self.timeouts = 0
        """Consecutive requests without a response."""
        self.server_errors = 0
        """Consecutive 5xx responses, if no passive health check is configured."""
        self.ejected_for_errors = False
        """Whether the last ejection was for 5xx responses. A successful connection does not end such an ejection."""
        self.ejections = 0
        """Consecutive ejections, which lengthen the next one."""
        self.ejected_until = 0.0
        self.avoid_until = 0.0
        self.unresponsive = False
        self.silent_since = 0.0
        self.silent_until = 0.0
        """The last period in which it did not respond, if that made it unresponsive. No end while it still is."""
        self.busy_passes = 0
        """The turns in a row that it has passed to a less busy instance."""
        self.current_weight = 0.0
        """Running weight for smooth weighted round robin."""

    def forget_failures(self) -> None:
        """End its ejection, because another host has taken its place, or it is in service again."""
        self.failures = 0
        self.timeouts = 0
        self.server_errors = 0
        self.stats.forget()
        self.ejections = 0
        self.ejected_until = 0.0


class InstanceList:
    """Keeps a balancer's instances in step with the catalog."""

    def __init__(self, owner: Balancer) -> None:
        self.by_key: dict[Key, Instance] = {}
        self.in_service: list[Instance] = []
        """Those that may get new calls, at least as a last resort."""
        self.healthy: list[Instance] = []
        self.unresponsive: list[Instance] = []
        self.have_equal_weights = True
        self.newest_since = float("-inf")
        """When an instance last became healthy, for slow start."""
        self.version = 0
        """Increases when an instance is added or removed, or its weight changes."""
        self._owner = owner
        self._endpoints: Sequence[Endpoint] = ()
        """The endpoints of the last update."""

    def update(self, endpoints: Sequence[Endpoint], now: float) -> list[Instance]:
        """Apply a new list of endpoints, keeping the state of those that remain. Return the removed instances.

        An endpoint that is the same object as before costs almost nothing. Endpoints on different nodes have the same
        key if a host has replaced a failed one at its address. The most usable one then describes the instance.
        """
        old_endpoints, self._endpoints = self._endpoints, endpoints
        is_initial = not self.by_key
        changes = difference(old_endpoints, endpoints)
        if len(self.by_key) != len(old_endpoints):  # duplicate keys: examine all instances
            changes = [(0, len(old_endpoints), sorted(endpoints, key=_usability, reverse=True))]
        detached: dict[Key, Instance] = {}
        for at, removed_count, _ in changes:
            for endpoint in old_endpoints[at : at + removed_count]:
                removed = self.by_key.pop(key_of(endpoint), None)
                if removed is not None:
                    detached[removed.key] = removed
        for _, _, inserted in changes:
            for endpoint in inserted:
                key = key_of(endpoint)
                instance = self.by_key.get(key)
                if instance is not None and _usability(endpoint) <= _usability(instance.endpoint):
                    continue
                instance = instance or detached.pop(key, None)
                if instance is None:
                    # Instances in the initial list skip slow start.
                    instance = Instance(endpoint, self._owner, float("-inf") if is_initial else now)
                    self.newest_since = max(self.newest_since, instance.since)
                    self.version += 1
                elif endpoint.healthy and not instance.endpoint.healthy:
                    instance.since = now
                    self.newest_since = max(self.newest_since, now)
                was_repaired = endpoint.in_service and not instance.endpoint.in_service
                if was_repaired or endpoint.node != instance.endpoint.node:
                    instance.forget_failures()
                if endpoint.weight != instance.endpoint.weight:
                    self.version += 1
                instance.endpoint = endpoint
                self.by_key[key] = instance
        if detached:
            self.version += 1
        self.in_service = [i for i in self.by_key.values() if i.endpoint.in_service]
        self.healthy = [i for i in self.in_service if i.endpoint.healthy and i.endpoint.weight > 0]
        self.have_equal_weights = len({instance.endpoint.weight for instance in self.by_key.values()}) <= 1
        return list(detached.values())

    def set_unresponsive(self, keys: Collection[Key]) -> list[Instance]:
        """Avoid the instances with these keys, and no others. Return those that were not avoided before."""
        current = [self.by_key[key] for key in keys if key in self.by_key]
        added = [instance for instance in current if not instance.unresponsive]
        for instance in self.unresponsive:
            instance.unresponsive = False
        for instance in current:
            instance.unresponsive = True
        self.unresponsive = current
        return added


def _usability(endpoint: Endpoint) -> int:
    """Rank endpoints with the same key. One that gets no calls comes before a last resort."""
    if endpoint.healthy:
        return 2
    return 0 if endpoint.in_service else 1
