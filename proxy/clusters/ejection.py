"""Outlier detection: takes an instance out of load balancing for a while, because calls to it fail. Pure.

Ejections for 5xx responses end at once if most of the remaining instances return 5xx too. If all instances are
ejected, the one whose ejection ends first is tried.

If a ``PassiveHealthCheck`` ejects all instances of an HTTP service, calls are balanced over all of them.
"""

import math
from collections.abc import Callable
from typing import Final

from proxy.clusters.balancer_options import PEAK_EWMA, BalancerOptions
from proxy.clusters.instances import Instance, InstanceList
from proxy.clusters.shares import Shares
from proxy.message.local_reply import FAILURES_TO_EJECT

AVOID_S: Final = 1.0
TIMEOUTS_TO_EJECT: Final = FAILURES_TO_EJECT
"""Consecutive requests without a response after which an instance is ejected."""
FAILING_RATE: Final = 0.25
"""An instance cannot replace another if this fraction of its calls fail, or its last two have."""
SERVER_ERROR_EJECTION: Final = BalancerOptions(
    passive_health_check=True, base_ejection_s=30.0, max_ejection_s=300.0, ejected_share_max=0.4
)
"""Ejection settings for an instance that only returns 5xx responses, without ``PassiveHealthCheck``."""


class OutlierDetector:
    """Ejects and readmits the instances of one balancer."""

    def __init__(self, instances: InstanceList, shares: Shares, random: Callable[[], float]) -> None:
        self.degraded_until = 0.0
        """When the last ejection or avoidance ends. Until then, each pick examines each instance."""
        self._instances = instances
        self._shares = shares
        self._random = random

    def available(self, usable: list[Instance], now: float, options: BalancerOptions) -> list[Instance]:
        """Return the instances to use while some are ejected, avoided or unresponsive."""
        available = [i for i in usable if i.ejected_until <= now]
        if options.panic_threshold:
            remaining = sum(1 for instance in self._instances.healthy if instance.ejected_until <= now)
            if remaining <= options.panic_threshold * len(self._instances.in_service):
                available = usable
        if not available and usable:
            if not options.passive_health_check:
                # All instances appear unreachable: use the one whose ejection ends first.
                return [min(usable, key=lambda i: (i.ejected_until, i.active))]
            available = usable  # ejected instances may still accept connections, so spread the load
        if self._instances.unresponsive:
            available = [i for i in available if not i.unresponsive] or available
        return [i for i in available if i.avoid_until <= now] or available

    def succeeded(self, instance: Instance, options: BalancerOptions) -> None:
        """Record that the instance accepted a connection."""
        instance.avoid_until = 0.0
        if not options.passive_health_check:
            instance.failures = 0
            if not instance.ejected_for_errors:
                instance.ejections = 0
                instance.ejected_until = 0.0

    def responded(self, instance: Instance, now: float, options: BalancerOptions, *, is_error: bool) -> bool:
        """Record a response. Return whether it ejects the instance."""
        instance.timeouts = 0
        if options.passive_health_check:
            if is_error:
                return self.failed(instance, now, options)
            instance.failures = 0
        elif is_error:
            return self._server_error(instance, now, options)
        instance.server_errors = 0
        return False

    def _server_error(self, instance: Instance, now: float, options: BalancerOptions) -> bool:
        """Eject an instance after consecutive 5xx responses, but only while most instances do better."""
        limit = options.server_errors_to_eject
        if not limit or instance.ejected_until > now:
            return False
        instance.server_errors += 1
        reached_limit = instance.server_errors >= limit
        if (reached_limit or now < self.degraded_until) and not self._can_replace(now, options):
            self.end_error_ejections()
            return False
        if not reached_limit:
            return False
        instance.server_errors = 0
        if options.policy == PEAK_EWMA and instance.ejected_for_errors:
            instance.ejections = 0  # its share protects the calls, so a longer ejection would only delay its recovery
        return self._eject(instance, now, SERVER_ERROR_EJECTION)

    def _can_replace(self, now: float, options: BalancerOptions) -> bool:
        """Whether others can take a failing instance's calls. For a single instance, a failover target may."""
        healthy = self._instances.healthy
        if len(healthy) <= 1:
            return True
        if options.policy == PEAK_EWMA and not self._shares.can_move_calls:
            return False
        in_use = [i for i in healthy if i.ejected_until <= now]
        failing = [i for i in in_use if i.server_errors > 1 or i.stats.errors.value >= FAILING_RATE]
        return 2 * len(failing) <= len(in_use)

    def end_error_ejections(self) -> None:
        """Readmit the instances that were ejected for 5xx: the fault is shared, or the rest are overloaded."""
        for instance in self._instances.healthy:
            if instance.ejected_for_errors:
                instance.ejections = 0
                instance.ejected_until = 0.0

    def timed_out(self, instance: Instance, now: float, options: BalancerOptions) -> bool:
        """Record a request that got no response. Return whether it ejects the instance.

        A single request that crashes or stalls every app must not eject the instances for all other requests.
        """
        instance.timeouts += 1
        if instance.timeouts < TIMEOUTS_TO_EJECT:
            return False
        instance.timeouts = 0
        return instance.ejected_until <= now and self._eject(instance, now, options)

    def failed(self, instance: Instance, now: float, options: BalancerOptions) -> bool:
        """Record that the instance or its app could not be reached. Return whether that ejects it."""
        if instance.ejected_until > now:
            return False  # failures of calls that were already in flight add no information
        instance.failures += 1
        if instance.failures < options.failures_to_eject:
            return False
        instance.failures = 0 if options.passive_health_check else instance.failures
        return self._eject(instance, now, options)

    def _eject(self, instance: Instance, now: float, options: BalancerOptions) -> bool:
        """Eject the instance for a while, if the limits allow one more."""
        if not self._may_eject(now, options):
            return False
        if instance.ejected_for_errors is not (options is SERVER_ERROR_EJECTION):
            instance.ejected_for_errors = options is SERVER_ERROR_EJECTION
            instance.ejections = 0
        if options.passive_health_check:
            if now - instance.ejected_until > options.max_ejection_s:
                instance.ejections = 0  # it has been healthy for a long time
            back_off = options.base_ejection_s * (instance.ejections + 1)
        else:
            back_off = options.base_ejection_s * 2.0**instance.ejections
        instance.ejections = min(instance.ejections + 1, 16)
        instance.ejected_until = now + min(options.max_ejection_s, back_off)
        if options.interval_s:
            instance.ejected_until = math.ceil(instance.ejected_until / options.interval_s) * options.interval_s
        self.degraded_until = max(self.degraded_until, instance.ejected_until)
        return True

    def _may_eject(self, now: float, options: BalancerOptions) -> bool:
        """Whether the limits allow one more ejection."""
        if options.ejected_share_max < 1.0:
            ejected_count = sum(1 for instance in self._instances.by_key.values() if instance.ejected_until > now)
            limit = options.ejected_share_max * len(self._instances.by_key)
            if options is SERVER_ERROR_EJECTION:
                limit = float(math.floor(limit))  # a configured percentage is rounded up
            if ejected_count and ejected_count >= limit:
                return False
        return options.enforced_share >= 1.0 or self._random() < options.enforced_share

    def refused(self, instance: Instance, now: float) -> None:
        """Briefly prefer other instances, because this one is up but rejected the call (denied or draining)."""
        instance.avoid_until = now + AVOID_S
        self.degraded_until = max(self.degraded_until, instance.avoid_until)
