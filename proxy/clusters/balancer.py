"""Load balancing and outlier detection for one upstream. Pure: the clock and randomness are passed in.

healthy       none of the instance's checks is critical in the catalog
ejected       calls from this proxy to the instance failed recently; it is skipped until its ejection time ends
deprioritized it fails more or is slower than most others, and gets fewer calls (:mod:`proxy.clusters.shares`)
avoided       the instance recently rejected a call by policy; it is used only when no other is left
unresponsive  the path to the instance is silent (:mod:`proxy.clusters.reconnector`); also used only as a last resort
panic         too few instances are healthy and not ejected, so health and ejections are ignored (a faulty check or a
              local failure must not take a service down); instances in maintenance mode are neither counted nor used
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Sequence
from typing import NamedTuple

from proxy.clusters.hashing import Maglev, Ring
from proxy.clusters.shares import BROKEN_RATE, REDUCED_SHARE, Shares, Standing
from proxy.http.outcomes import ERROR, outcome_of_status
from raftstate.model.proxy.breakdown import instance_name
from raftstate.model.proxy.plan import CONNECT_TIMEOUT_S
from raftstate.model.proxy.sidecar import Endpoint, key_of
from raftstate.model.proxy.sidecar import Key as Key
from raftstate.model.proxy.sidecar_changes import difference

LEAST_REQUEST, ROUND_ROBIN, RANDOM = "least_request", "round_robin", "random"
RING_HASH, MAGLEV = "ring_hash", "maglev"
PEAK_EWMA = "peak_ewma"
POLICIES = (LEAST_REQUEST, ROUND_ROBIN, RANDOM, RING_HASH, MAGLEV, PEAK_EWMA)
AVOID_S = 1.0
TIMEOUTS_TO_EJECT = 5
"""Consecutive requests without a response after which an instance is ejected."""
FAILING_RATE = 0.25
"""The share of its last ten or so responses that must be 5xx for an instance to count as failing."""
CHANCE_MAX = 0.00001
"""``peak_ewma`` ignores consecutive 5xx responses that are more likely than this, at the instance's usual rate."""
STRAINED_RATE = 0.03
STRAINED_DOUBLINGS_MAX = 2
"""While more calls fail, the others may lack room, so ``peak_ewma`` tries an unreachable instance every 4 s."""
OVERPROVISIONING_FACTOR = 1.4
"""While at least 1/1.4 (71%) of the nearby instances are usable, they get all calls. Below that, calls spill over."""
SLOW_START_MIN_WEIGHT = 0.1
"""The fraction of its weight with which a new instance begins slow start."""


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
        self.server_error_rate = 0.0
        """See `FAILING_RATE`."""
        self.usual_error_rate = 0.0
        """Its error rate at its last response that was not a 5xx."""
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
        self.current_weight = 0.0
        """Running weight for smooth weighted round robin."""

    def forget_failures(self) -> None:
        """End its ejection, because another host has taken its place, or its maintenance has ended."""
        self.failures = 0
        self.timeouts = 0
        self.server_errors = 0
        self.server_error_rate = 0.0
        self.usual_error_rate = 0.0
        self.stats.fade(0.0)
        self.ejections = 0
        self.ejected_until = 0.0


class BalancerOptions(NamedTuple):
    """Load balancing and outlier detection settings. Shares range from 0 to 1."""

    policy: str = PEAK_EWMA
    panic_threshold: float = 0.0
    """Health is ignored when the share of healthy instances is at or below this; with 0, only when none is healthy.

    Ejections are ignored when the share of instances that are healthy and not ejected is at or below this.
    """
    failures_to_eject: int = 1
    base_ejection_s: float = 1.0
    """The first ejection time. It doubles with each ejection, or grows linearly with a passive health check."""
    max_ejection_s: float = 30.0
    passive_health_check: bool = False
    """Passive health checking: a 5xx response counts as a failure, and only a non-5xx response as a success."""
    server_errors_to_eject: int = 5
    """Consecutive 5xx responses that eject an instance, unless ``passive_health_check`` is set. 0 disables this."""
    enforced_share: float = 1.0
    """Share of the triggered ejections that are enforced."""
    ejected_share_max: float = 1.0
    """Maximum share of the instances that may be ejected at a time. One instance can always be ejected."""
    interval_s: float = 0.0
    """Ejections end at multiples of this. 0 disables the rounding."""
    prefer_zone: str = ""
    """Use instances of this zone while any is usable."""
    prefer_node: str = ""
    """Use instances on this node while any is usable; takes precedence over the zone."""
    choice_count: int = 2
    """least_request: number of instances compared."""
    slow_start_s: float = 0.0
    """Time in which a new or recovered instance reaches its full share. Not for the hashing policies."""
    ring_size_min: int = 1024
    ring_size_max: int = 8_388_608
    connect_timeout_s: float = CONNECT_TIMEOUT_S
    affinity_s: int = 0
    """Keep picking the same instance while it is usable, until there has been no call for this long."""


DEFAULT_OPTIONS = BalancerOptions()
SERVER_ERROR_EJECTION = BalancerOptions(
    passive_health_check=True, base_ejection_s=30.0, max_ejection_s=300.0, ejected_share_max=0.4
)
"""Ejection settings for an instance that only returns 5xx responses, without ``PassiveHealthCheck``."""


class Balancer:
    """Balances calls across the instances of one upstream."""

    def __init__(self, random: Callable[[], float], options: BalancerOptions = DEFAULT_OPTIONS) -> None:
        self.instances: dict[Key, Instance] = {}
        self.service = ""
        self.subset = ""
        """With ``service``: the names under which its calls are broken down. Without a service, they are not."""
        self.options = options
        self._endpoints: Sequence[Endpoint] = ()
        """The endpoints of the last update."""
        self.ejections_total = 0
        self.shares = Shares()
        self._random = random
        self._turn = -1
        """The place of the last turn of ``peak_ewma``. Negative before the first."""
        self._in_service: list[Instance] = []
        self._healthy: list[Instance] = []
        self._degraded_until = 0.0
        """When the last ejection or avoidance ends. Until then, pick() examines each instance."""
        self._unresponsive: list[Instance] = []
        self._slow_start_until = 0.0
        self._equal_weights = True
        """Whether all instances have the same weight."""
        self._table: Ring[Instance] | Maglev[Instance] | None = None
        """For the hashing policies: the hash ring or Maglev table of all instances. Created when first needed."""
        self._table_options: tuple[object, ...] = ()
        self._kept: Key | None = None
        """With affinity: the instance of the last call."""
        self._kept_until = 0.0

    def update(self, endpoints: Sequence[Endpoint], now: float = 0.0) -> list[Instance]:
        """Apply a new list of endpoints, keeping the state of those that remain. Return the removed instances.

        An endpoint that is the same object as before costs almost nothing. Endpoints on different nodes have the same
        key if a host has replaced a failed one at its address. The most usable one then describes the instance.
        """
        old_endpoints, self._endpoints = self._endpoints, endpoints
        is_initial = not self.instances
        changes = difference(old_endpoints, endpoints)
        if len(self.instances) != len(old_endpoints):  # duplicate keys: examine all instances
            changes = [(0, len(old_endpoints), sorted(endpoints, key=_usability, reverse=True))]
        detached: dict[Key, Instance] = {}
        for at, removed_count, _ in changes:
            for endpoint in old_endpoints[at : at + removed_count]:
                removed = self.instances.pop(key_of(endpoint), None)
                if removed is not None:
                    detached[removed.key] = removed
        for _, _, inserted in changes:
            for endpoint in inserted:
                key = key_of(endpoint)
                instance = self.instances.get(key)
                if instance is not None and _usability(endpoint) <= _usability(instance.endpoint):
                    continue
                instance = instance or detached.pop(key, None)
                if instance is None:
                    # Instances in the initial list skip slow start.
                    instance = Instance(endpoint, self, float("-inf") if is_initial else now)
                    self._slow_start_until = max(self._slow_start_until, instance.since + self.options.slow_start_s)
                    self._table = None
                elif endpoint.healthy and not instance.endpoint.healthy:
                    instance.since = now
                    self._slow_start_until = max(self._slow_start_until, now + self.options.slow_start_s)
                was_repaired = endpoint.in_service and not instance.endpoint.in_service
                if was_repaired or endpoint.node != instance.endpoint.node:
                    instance.forget_failures()
                if endpoint.weight != instance.endpoint.weight:
                    self._table = None
                instance.endpoint = endpoint
                self.instances[key] = instance
        if detached:
            self._table = None
        self._in_service = [i for i in self.instances.values() if i.endpoint.in_service]
        self._healthy = [i for i in self._in_service if i.endpoint.healthy and i.endpoint.weight > 0]
        self._equal_weights = len({instance.endpoint.weight for instance in self.instances.values()}) <= 1
        return list(detached.values())

    def set_unresponsive(self, keys: Collection[Key]) -> list[Instance]:
        """Avoid the instances with these keys, and no others. Return those that were not avoided before."""
        current = [self.instances[key] for key in keys if key in self.instances]
        added = [instance for instance in current if not instance.unresponsive]
        for instance in self._unresponsive:
            instance.unresponsive = False
        for instance in current:
            instance.unresponsive = True
        self._unresponsive = current
        return added

    def has_responsive_instance(self, now: float, exclude: Collection[Key] = ()) -> bool:
        """Whether an instance outside ``exclude`` is healthy, not ejected and not unresponsive."""
        if not self._unresponsive:
            return self.has_usable_instance(now, exclude)
        return any(not i.unresponsive and i.ejected_until <= now and i.key not in exclude for i in self._healthy)

    def has_usable_instance(self, now: float, exclude: Collection[Key] = ()) -> bool:
        """Whether an instance outside ``exclude`` is healthy and not ejected."""
        if not exclude and now >= self._degraded_until:
            return bool(self._healthy)
        return any(i.ejected_until <= now and i.key not in exclude for i in self._healthy)

    @property
    def panicking(self) -> bool:
        """Whether health is ignored."""
        return len(self._healthy) <= self.options.panic_threshold * len(self._in_service)

    def pick(self, now: float, exclude: Collection[Key] = (), call_hash: int | None = None) -> Instance | None:
        """Return the instance for the next call; None when there is none outside ``exclude``.

        ``call_hash`` is the call's hash for the hashing policies; without one they choose at random.
        """
        options = self.options
        usable = self._in_service if self.panicking else self._healthy
        uses_shares = len(usable) > 1 and options.policy == PEAK_EWMA
        if uses_shares and now >= self.shares.due_at:
            self._update_shares(usable, now)
        if exclude:
            usable = [i for i in usable if i.key not in exclude]
        if now < self._degraded_until or self._unresponsive:
            usable = self._available_instances(usable, now)
        if options.affinity_s and usable:
            return self._pick_with_affinity(usable, now)
        if call_hash is not None and options.policy in (RING_HASH, MAGLEV):
            return self._pick_by_hash(usable, call_hash)
        slow_start_now = now if now < self._slow_start_until and options.slow_start_s else None
        if uses_shares and len(usable) > 1:
            return self._pick_by_share(usable, slow_start_now, is_retry=bool(exclude))
        if options.prefer_node or options.prefer_zone:
            usable = self._nearest(usable)
        if len(usable) <= 1:
            return usable[0] if usable else None
        compares_load = options.policy == LEAST_REQUEST
        if options.policy == ROUND_ROBIN:
            return self._round_robin(usable, slow_start_now)
        if self._equal_weights and slow_start_now is None and options.choice_count == 2:
            # The usual case, in constant time.
            count = len(usable)
            at = int(self._random() * count)
            first = usable[at]
            if not compares_load:
                return first
            candidate = int(self._random() * (count - 1))
            second = usable[candidate + 1 if candidate >= at else candidate]
            return first if first.active <= second.active else second
        first = self._pick_weighted(usable, slow_start_now)
        if not compares_load:
            return first
        return self._least_loaded(usable, first, slow_start_now)

    def _pick_by_share(self, usable: list[Instance], slow_start_now: float | None, *, is_retry: bool) -> Instance:
        """Return the instance whose turn it is, skipping those that pass.

        A retry uses up no turn, or the instance that follows a failing one would never get its own.
        """
        if (self.options.prefer_node or self.options.prefer_zone) and self._random() >= self.shares.spill:
            usable = self._nearest(usable)
        may_pass = not self.shares.are_full and any(i.standing.is_typical for i in usable)
        while True:
            instance = self._pick_weighted(usable, slow_start_now) if is_retry else self._next(usable, slow_start_now)
            if not may_pass or instance.standing.takes_turn():
                return instance
            self.shares.budget.record_move(instance.standing.error_rate)

    def _next(self, usable: list[Instance], slow_start_now: float | None) -> Instance:
        """Return the next instance in turn. Each caller starts at a random place, in case it makes only few calls."""
        if self._turn < 0:
            self._turn = int(self._random() * len(usable))
            total_weight = sum(i.endpoint.weight for i in usable)
            for instance in usable:
                instance.current_weight = self._random() * total_weight
        has_locality = self.options.prefer_node or self.options.prefer_zone
        if has_locality or not self._equal_weights or slow_start_now is not None:
            return self._round_robin(usable, slow_start_now)
        # Ejected instances keep their places, or each ejection would make the turn jump.
        order = self._in_service if self.panicking else self._healthy
        while True:
            self._turn = (self._turn + 1) % len(order)
            instance = order[self._turn]
            if usable is order or instance in usable:
                return instance

    def _update_shares(self, instances: list[Instance], now: float) -> None:
        for instance in instances:
            instance.standing.weight = max(1, instance.endpoint.weight)
            instance.standing.is_ejected = instance.ejected_for_errors and instance.ejected_until > now
        node = self.options.prefer_node
        zone = self.options.prefer_zone
        on_node = [i for i in instances if node and i.endpoint.node == node]
        in_zone = [i for i in instances if zone and i.endpoint.zone == zone]
        near = dict.fromkeys(on_node or in_zone or instances)
        self.shares.update([i.standing for i in near], [i.standing for i in instances if i not in near], now)
        if len(instances) > 1 and not self.shares.can_move_calls:
            self._end_error_ejections()

    def deprioritized(self, now: float) -> list[Instance]:
        """Return the usable instances that get clearly fewer calls because of their errors or latency."""
        if self.shares.are_full or self.options.policy != PEAK_EWMA:
            return []
        if now >= self.shares.due_at:
            self._update_shares(self._in_service if self.panicking else self._healthy, now)
        reduced = [i for i in self._healthy if i.standing.share < REDUCED_SHARE]
        return [i for i in reduced if i.ejected_until <= now and not i.unresponsive]

    def find(self, key: Key) -> Instance | None:
        """Return the instance with this key."""
        return self.instances.get(key)

    def unavailable_reason(self) -> str:
        """Return why no instance can be picked for a call's first attempt."""
        return "no instance is healthy" if self.instances else "there is no instance"

    def _available_instances(self, usable: list[Instance], now: float) -> list[Instance]:
        """Return the instances to use while some are ejected, avoided or unresponsive."""
        options = self.options
        available = [i for i in usable if i.ejected_until <= now]
        if options.panic_threshold:
            remaining = sum(1 for instance in self._healthy if instance.ejected_until <= now)
            if remaining <= options.panic_threshold * len(self._in_service):
                available = usable
        if not available and usable:
            if not options.passive_health_check:
                # All instances appear unreachable: use the one whose ejection ends first.
                return [min(usable, key=lambda i: (i.ejected_until, i.active))]
            available = usable  # ejected instances may still accept connections, so spread the load
        if self._unresponsive:
            available = [i for i in available if not i.unresponsive] or available
        return [i for i in available if i.avoid_until <= now] or available

    def succeeded(self, instance: Instance) -> None:
        """Record that the instance accepted a connection."""
        instance.avoid_until = 0.0
        if not self.options.passive_health_check:
            instance.failures = 0
            if not instance.ejected_for_errors:
                instance.ejections = 0
                instance.ejected_until = 0.0

    def responded(self, instance: Instance, status: int, now: float) -> bool:
        """Record the status of a response. Return whether it ejects the instance."""
        instance.timeouts = 0
        is_error = outcome_of_status(status) == ERROR
        has_check = self.options.passive_health_check  # which then alone decides whether an instance is at fault
        failed = is_error or status == 429  # no evidence against the instance, but moved calls can be the cause
        self.shares.record_response(instance.standing, status, is_error=is_error and not has_check, failed=failed)
        if has_check:
            if is_error:
                return self.failed(instance, now)
            instance.failures = 0
            return False
        if is_error:
            return self._server_error(instance, now)
        instance.server_errors = 0
        instance.server_error_rate *= 0.9
        instance.usual_error_rate = instance.stats.errors.value
        return False

    def _server_error(self, instance: Instance, now: float) -> bool:
        """Eject an instance after consecutive 5xx responses, but only while most instances do better."""
        limit = self.options.server_errors_to_eject
        if not limit or instance.ejected_until > now:
            return False
        was_failing = instance.server_error_rate >= FAILING_RATE
        instance.server_error_rate = 0.9 * instance.server_error_rate + 0.1
        starts_failing = not was_failing and instance.server_error_rate >= FAILING_RATE
        instance.server_errors += 1
        reached_limit = instance.server_errors >= limit and not self._tolerates_errors(instance)
        if reached_limit:
            instance.server_errors = 0
        if (starts_failing or reached_limit) and self._most_are_failing(now):
            self._end_error_ejections()
            return False
        if self.options.policy == PEAK_EWMA and instance.ejected_for_errors:
            instance.ejections = 0  # its share protects the calls, so a longer ejection would only delay its recovery
        return reached_limit and self._eject(instance, now, SERVER_ERROR_EJECTION)

    def _tolerates_errors(self, instance: Instance) -> bool:
        """Whether ``peak_ewma`` keeps an instance, because of chance or because the others cannot replace it."""
        if self.options.policy != PEAK_EWMA or len(self._healthy) <= 1:
            return False
        usual = instance.usual_error_rate
        is_chance = usual <= BROKEN_RATE and math.pow(usual, instance.server_errors) > CHANCE_MAX
        return is_chance or not self.shares.can_move_calls

    def _most_are_failing(self, now: float) -> bool:
        """Whether most instances in use return 5xx. Never for a single one, whose ejection allows a failover."""
        in_use = [i for i in self._healthy if i.ejected_until <= now]
        failing = [i for i in in_use if i.server_error_rate >= FAILING_RATE]
        return len(self._healthy) > 1 and 2 * len(failing) > len(in_use)

    def _end_error_ejections(self) -> None:
        """Readmit the instances that were ejected for 5xx: the fault is shared, or the rest are overloaded."""
        for instance in self._healthy:
            if instance.ejected_for_errors:
                instance.ejections = 0
                instance.ejected_until = 0.0

    def timed_out(self, instance: Instance, now: float) -> bool:
        """Record a request that got no response. Return whether it ejects the instance.

        A single request that crashes or stalls every app must not eject the instances for all other requests.
        """
        if self.options.passive_health_check:
            return self.responded(instance, 504, now)
        self.shares.record_no_response(instance.standing)
        instance.timeouts += 1
        if instance.timeouts < TIMEOUTS_TO_EJECT:
            return False
        instance.timeouts = 0
        return instance.ejected_until <= now and self._eject(instance, now, self.options)

    def failed(self, instance: Instance, now: float) -> bool:
        """Record that the instance or its app could not be reached. Return whether that ejects it."""
        options = self.options
        if instance.ejected_until > now:
            return False  # failures of calls that were already in flight add no information
        instance.failures += 1
        if instance.failures < options.failures_to_eject:
            return False
        instance.failures = 0 if options.passive_health_check else instance.failures
        if not options.passive_health_check and self.shares.budget.failure_rate > STRAINED_RATE:
            instance.ejections = min(instance.ejections, STRAINED_DOUBLINGS_MAX)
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
        self._degraded_until = max(self._degraded_until, instance.ejected_until)
        self.ejections_total += 1
        return True

    def _may_eject(self, now: float, options: BalancerOptions) -> bool:
        """Whether the limits allow one more ejection."""
        if options.ejected_share_max < 1.0:
            ejected_count = sum(1 for instance in self.instances.values() if instance.ejected_until > now)
            limit = options.ejected_share_max * len(self.instances)
            if options is SERVER_ERROR_EJECTION:
                limit = float(math.floor(limit))  # a configured percentage is rounded up
            if ejected_count and ejected_count >= limit:
                return False
        return options.enforced_share >= 1.0 or self._random() < options.enforced_share

    def refused(self, instance: Instance, now: float) -> None:
        """Briefly prefer other instances, because this one is up but rejected the call (denied or draining)."""
        instance.avoid_until = now + AVOID_S
        self._degraded_until = max(self._degraded_until, instance.avoid_until)

    def _pick_with_affinity(self, usable: list[Instance], now: float) -> Instance:
        instance = self.instances.get(self._kept) if self._kept is not None else None
        if instance is None or now >= self._kept_until or instance not in usable:
            instance = self._pick_weighted(usable)
        self._kept = instance.key
        self._kept_until = now + self.options.affinity_s
        return instance

    def _pick_by_hash(self, usable: list[Instance], call_hash: int) -> Instance | None:
        """Return the usable instance for a hash.

        The table holds all instances, so only keys of unusable ones are remapped.
        """
        options = self.options
        table_options = (options.policy, options.ring_size_min, options.ring_size_max)
        if self._table is None or self._table_options != table_options:
            self._table_options = table_options
            # Without the port's name, so that all ports and all releases place an instance alike.
            members = [
                (i, "|".join(map(str, i.key[:-1])), max(1, i.endpoint.weight)) for i in self.instances.values()
            ]
            members.sort(key=lambda member: member[1])
            if options.policy == RING_HASH:
                self._table = Ring(members, options.ring_size_min, options.ring_size_max)
            else:
                self._table = Maglev(members)
        if len(usable) == len(self.instances):
            return self._table.find(call_hash, _always_usable)
        usable_ids = set(map(id, usable))
        return self._table.find(call_hash, lambda instance: id(instance) in usable_ids)

    def _nearest(self, usable: list[Instance]) -> list[Instance]:
        """Return the nearest usable instances. The fewer nearby ones are usable, the more calls spill over."""
        node, zone = self.options.prefer_node, self.options.prefer_zone
        levels: list[Callable[[Endpoint], bool]] = []
        if node:
            levels.append(lambda endpoint: endpoint.node == node)
        if zone:
            levels.append(lambda endpoint: endpoint.zone == zone)
        for is_near in levels:
            near = [i for i in usable if is_near(i.endpoint)]
            if not near:
                continue
            if len(near) == len(usable):
                return near
            total = sum(1 for instance in self.instances.values() if is_near(instance.endpoint))
            share = OVERPROVISIONING_FACTOR * len(near) / total
            if share >= 1 or self._random() < share:
                return near
        return usable

    @staticmethod
    def _weight(instance: Instance, now: float) -> float:
        """Return an instance's weight during slow start."""
        weight = max(1, instance.endpoint.weight)
        window = instance.owner.options.slow_start_s
        if not window or now - instance.since >= window:
            return weight
        return weight * max(SLOW_START_MIN_WEIGHT, (now - instance.since) / window)

    def _pick_weighted(self, usable: list[Instance], slow_start_now: float | None = None) -> Instance:
        if slow_start_now is not None:
            weights = [self._weight(i, slow_start_now) for i in usable]
        else:
            weights = [max(1, i.endpoint.weight) for i in usable]
        position = self._random() * sum(weights)
        for instance, weight in zip(usable, weights, strict=True):
            position -= weight
            if position < 0:
                return instance
        return usable[-1]

    def _least_loaded(self, usable: list[Instance], first: Instance, slow_start_now: float | None) -> Instance:
        """Return the least loaded of ``choice_count`` instances, including ``first``.

        They are drawn by weight and compared by active calls per unit of weight. The new call is not counted, because
        that would apply the weight twice, and an idle instance with a low weight would get no calls.
        """
        candidates = [first]
        remaining = [i for i in usable if i is not first]
        while remaining and len(candidates) < self.options.choice_count:
            candidate = self._pick_weighted(remaining, slow_start_now)
            remaining.remove(candidate)
            candidates.append(candidate)
        if slow_start_now is None:
            return min(candidates, key=lambda i: i.active / max(1, i.endpoint.weight))
        return min(candidates, key=lambda i: i.active / self._weight(i, slow_start_now))

    def _round_robin(self, usable: list[Instance], slow_start_now: float | None) -> Instance:
        """Return the next instance by smooth weighted round robin.

        In every sum(weights) picks, each instance is picked as often as its weight, at evenly spread positions.
        """
        total = 0.0
        for instance in usable:
            weight = (
                max(1, instance.endpoint.weight) if slow_start_now is None else self._weight(instance, slow_start_now)
            )
            instance.current_weight += weight
            total += weight
        best = max(usable, key=lambda i: i.current_weight)
        best.current_weight -= total
        return best


def _usability(endpoint: Endpoint) -> int:
    """Rank endpoints with the same key. Maintenance mode comes before a failure, which allows panic routing."""
    if endpoint.healthy:
        return 2
    return 0 if endpoint.in_service else 1


def _always_usable(instance: Instance) -> bool:
    return True
