"""Load balancing and outlier detection for one upstream. Pure: the clock and randomness are passed in.

:mod:`proxy.clusters` explains the states of an instance, and how the modules divide the work.
"""

from collections.abc import Callable, Collection, Sequence

from proxy.clusters.balancer_options import DEFAULT_OPTIONS, PEAK_EWMA
from proxy.clusters.balancer_options import BalancerOptions as BalancerOptions
from proxy.clusters.ejection import OutlierDetector
from proxy.clusters.instances import Instance as Instance
from proxy.clusters.instances import InstanceList
from proxy.clusters.policies import Policies
from proxy.clusters.shares import Shares
from proxy.http.outcomes import ERROR, outcome_of_status
from raftstate.model.proxy.sidecar import Endpoint
from raftstate.model.proxy.sidecar import Key as Key


class Balancer:
    """Balances calls across the instances of one upstream."""

    def __init__(self, random: Callable[[], float], options: BalancerOptions = DEFAULT_OPTIONS) -> None:
        self.service = ""
        self.subset = ""
        """With ``service``: the names under which its calls are broken down. Without a service, they are not."""
        self.options = options
        self.shares = Shares()
        self._list = InstanceList(self)
        self.instances = self._list.by_key
        self._outliers = OutlierDetector(self._list, self.shares, random)
        self._policies = Policies(self._list, self.shares, random)

    # The instances

    def update(self, endpoints: Sequence[Endpoint], now: float = 0.0) -> list[Instance]:
        """Apply a new list of endpoints, keeping the state of those that remain. Return the removed instances."""
        return self._list.update(endpoints, now)

    def set_unresponsive(self, keys: Collection[Key]) -> list[Instance]:
        """Avoid the instances with these keys, and no others. Return those that were not avoided before."""
        return self._list.set_unresponsive(keys)

    def find(self, key: Key) -> Instance | None:
        """Return the instance with this key."""
        return self.instances.get(key)

    def unavailable_reason(self) -> str:
        """Return why no instance can be picked for a call's first attempt."""
        return "no instance is healthy" if self.instances else "there is no instance"

    def has_responsive_instance(self, now: float, exclude: Collection[Key] = ()) -> bool:
        """Whether an instance outside ``exclude`` is healthy, not ejected and not unresponsive."""
        if not self._list.unresponsive:
            return self.has_usable_instance(now, exclude)
        return any(not i.unresponsive and i.ejected_until <= now and i.key not in exclude for i in self._list.healthy)

    def has_usable_instance(self, now: float, exclude: Collection[Key] = ()) -> bool:
        """Whether an instance outside ``exclude`` is healthy and not ejected."""
        if not exclude and now >= self._outliers.degraded_until:
            return bool(self._list.healthy)
        return any(i.ejected_until <= now and i.key not in exclude for i in self._list.healthy)

    @property
    def panicking(self) -> bool:
        """Whether health is ignored."""
        return len(self._list.healthy) <= self.options.panic_threshold * len(self._list.in_service)

    # Choosing an instance

    def pick(self, now: float, exclude: Collection[Key] = (), call_hash: int | None = None) -> Instance | None:
        """Return the instance for the next call; None when there is none outside ``exclude``.

        ``call_hash`` is the call's hash for the hashing policies; without one they choose at random.
        """
        options = self.options
        candidates = self._candidates()
        uses_shares = len(candidates) > 1 and options.policy == PEAK_EWMA
        if uses_shares and now >= self.shares.due_at:
            self._update_shares(candidates, now)
        usable = [i for i in candidates if i.key not in exclude] if exclude else candidates
        if now < self._outliers.degraded_until or self._list.unresponsive:
            usable = self._outliers.available(usable, now, options)
        if uses_shares and len(usable) > 1 and not options.affinity_s:
            return self._policies.pick_in_turn(candidates, usable, now, options, is_retry=bool(exclude))
        return self._policies.pick(usable, now, options, call_hash)

    def _candidates(self) -> list[Instance]:
        return self._list.in_service if self.panicking else self._list.healthy

    def _update_shares(self, instances: list[Instance], now: float) -> None:
        for instance in instances:
            instance.standing.is_ejected = instance.ejected_for_errors and instance.ejected_until > now
        node = self.options.prefer_node
        zone = self.options.prefer_zone
        on_node = [i for i in instances if i.endpoint.node == node] if node else []
        in_zone = [i for i in instances if i.endpoint.zone == zone] if zone else []
        near = dict.fromkeys(on_node or in_zone or instances)
        far = [i.standing for i in instances if i not in near]
        is_default = self.options.policy == PEAK_EWMA
        self.shares.update([i.standing for i in near], far, now, moves_calls=is_default)
        if is_default and not self.shares.can_move_calls:
            self._outliers.end_error_ejections()

    def worse_instances(self, now: float) -> list[tuple[Instance, str]]:
        """Return the usable instances that clearly fail more or are slower than the others, with the evidence."""
        candidates = self._candidates()
        if len(candidates) <= 1:
            return []
        if now >= self.shares.due_at:
            self._update_shares(candidates, now)
        usable = [i for i in self._list.healthy if i.ejected_until <= now and not i.unresponsive]
        reasons = self.shares.explain([i.standing for i in usable])
        return [(instance, reason) for instance, reason in zip(usable, reasons, strict=True) if reason]

    # The outcomes of calls

    def succeeded(self, instance: Instance) -> None:
        """Record that the instance accepted a connection."""
        self._outliers.succeeded(instance, self.options)

    def responded(self, instance: Instance, status: int, now: float) -> bool:
        """Record the status of a response. Return whether it ejects the instance."""
        options = self.options
        is_error = outcome_of_status(status) == ERROR
        has_check = options.passive_health_check  # which then alone decides whether an instance is at fault
        failed = is_error or status == 429  # no evidence against the instance, but moved calls can be the cause
        self.shares.record_response(instance.standing, status, is_error=is_error and not has_check, failed=failed)
        return self._outliers.responded(instance, now, options, is_error=is_error)

    def timed_out(self, instance: Instance, now: float) -> bool:
        """Record a request that got no response. Return whether it ejects the instance."""
        if self.options.passive_health_check:
            return self.responded(instance, 504, now)
        self.shares.record_no_response(instance.standing)
        return self._outliers.timed_out(instance, now, self.options)

    def failed(self, instance: Instance, now: float) -> bool:
        """Record that the instance or its app could not be reached. Return whether that ejects it."""
        return self._outliers.failed(instance, now, self.options)

    def refused(self, instance: Instance, now: float) -> None:
        """Briefly prefer other instances, because this one is up but rejected the call (denied or draining)."""
        self._outliers.refused(instance, now)
