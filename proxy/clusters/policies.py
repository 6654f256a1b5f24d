"""The load balancing policies: each chooses one of the usable instances for a call. Pure."""

from collections.abc import Callable
from typing import Final

from proxy.clusters.balancer_options import LEAST_REQUEST, MAGLEV, RING_HASH, ROUND_ROBIN, BalancerOptions
from proxy.clusters.hashing import Maglev, Ring
from proxy.clusters.instances import Instance, InstanceList
from proxy.clusters.shares import Shares
from raftstate.model.proxy.sidecar import Endpoint, Key

BUSY_PASSES_MAX: Final = 15
"""A busy instance passes at most this many turns in a row. The next call shows whether it only holds long polls."""
OVERPROVISIONING_FACTOR: Final = 1.4
"""While at least 1/1.4 (71%) of the nearby instances are usable, they get all calls. Below that, calls spill over."""
SLOW_START_MIN_WEIGHT: Final = 0.1
"""The fraction of its weight with which a new instance begins slow start."""


class Policies:
    """Applies the configured policy, with locality and slow start."""

    def __init__(self, instances: InstanceList, shares: Shares, random: Callable[[], float]) -> None:
        self._instances = instances
        self._shares = shares
        self._random = random
        self._turn = -1
        """The place of the last turn of ``peak_ewma``. Negative before the first."""
        self._table: Ring[Instance] | Maglev[Instance] | None = None
        """For the hashing policies: the hash ring or Maglev table of all instances. Created when first needed."""
        self._table_options: tuple[object, ...] = ()
        self._kept: Key | None = None
        """With affinity: the instance of the last call."""
        self._kept_until = 0.0

    def pick(
        self, usable: list[Instance], now: float, options: BalancerOptions, call_hash: int | None
    ) -> Instance | None:
        """Return the instance for a call that `pick_in_turn` does not handle."""
        if options.affinity_s and usable:
            return self._pick_with_affinity(usable, now, options.affinity_s)
        if call_hash is not None and options.policy in (RING_HASH, MAGLEV):
            return self._pick_by_hash(usable, call_hash, options)
        if options.prefer_node or options.prefer_zone:
            usable = self._nearest(usable, options)
        if len(usable) <= 1:
            return usable[0] if usable else None
        slow_start_now = self._slow_start_now(now, options)
        compares_load = options.policy == LEAST_REQUEST
        if options.policy == ROUND_ROBIN:
            return self._round_robin(usable, slow_start_now)
        if self._instances.have_equal_weights and slow_start_now is None and options.choice_count == 2:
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
        return self._least_loaded(usable, first, options.choice_count, slow_start_now)

    def pick_in_turn(
        self, order: list[Instance], usable: list[Instance], now: float, options: BalancerOptions, *, is_retry: bool
    ) -> Instance:
        """Return the instance for a call under ``peak_ewma``. ``usable`` is ``order``, or a part of it.

        A retry uses up no turn, or the instance that follows a failing one would never get its own.
        """
        has_locality = bool(options.prefer_node or options.prefer_zone)
        if has_locality and self._random() >= self._shares.spill:
            usable = self._nearest(usable, options)
        slow_start_now = self._slow_start_now(now, options)
        if self._turn < 0:
            self._start_turns(usable)
        if is_retry:
            first = self._pick_weighted(usable, slow_start_now)
        elif has_locality or not self._instances.have_equal_weights or slow_start_now is not None:
            first = self._round_robin(usable, slow_start_now)
        else:
            first = self._next(order, usable)
        instance = first
        if first.standing.share < 1.0 and not first.standing.takes_turn():
            instance = self._substitute(first, usable, slow_start_now)
        if instance.active and len(usable) > 1:
            instance = self._less_busy(instance, usable, slow_start_now)
        instance.busy_passes = 0
        if instance is not first:
            self._shares.record_move(first.standing, instance.standing)
        return instance

    def _start_turns(self, usable: list[Instance]) -> None:
        """Start at a random place, in case each caller makes only a few calls."""
        self._turn = int(self._random() * len(usable))
        total_weight = sum(i.endpoint.weight for i in usable)
        for instance in usable:
            instance.current_weight = self._random() * total_weight

    def _next(self, order: list[Instance], usable: list[Instance]) -> Instance:
        """Return the next instance in turn. Ejected ones keep their places, or each ejection would move the turn."""
        while True:
            self._turn = (self._turn + 1) % len(order)
            instance = order[self._turn]
            if usable is order or instance in usable:
                return instance

    def _substitute(self, instance: Instance, usable: list[Instance], slow_start_now: float | None) -> Instance:
        """Return a random typical instance for a turn that is beyond this one's share, if that is of any use."""
        typical = [i for i in usable if i.standing.is_typical]
        if not typical:
            return instance
        other = self._pick_weighted(typical, slow_start_now)
        if instance.standing.would_respond_sooner(instance.active, other.standing, other.active):
            return instance
        return other

    def _less_busy(self, instance: Instance, usable: list[Instance], slow_start_now: float | None) -> Instance:
        """Return a random other instance if that is typical and less busy, else this one."""
        if instance.busy_passes >= BUSY_PASSES_MAX:
            return instance
        other = usable[int(self._random() * (len(usable) - 1))]
        if other is instance:
            other = usable[-1]
        if not other.standing.is_typical:
            return instance
        load, other_load = _loads(instance, other)
        if (load - 1) / self._weight(instance, slow_start_now) < other_load / self._weight(other, slow_start_now):
            return instance
        if self._shares.doubts_receiver(instance.standing, other.standing):
            return instance
        share_min = self._shares.share_min
        if share_min and self._random() < share_min:
            return instance
        instance.busy_passes += 1
        return other

    def _slow_start_now(self, now: float, options: BalancerOptions) -> float | None:
        """Return the time if an instance is in slow start, else None."""
        window_s = options.slow_start_s
        return now if window_s and now < self._instances.newest_since + window_s else None

    def _pick_with_affinity(self, usable: list[Instance], now: float, affinity_s: int) -> Instance:
        instance = self._instances.by_key.get(self._kept) if self._kept is not None else None
        if instance is None or now >= self._kept_until or instance not in usable:
            instance = self._pick_weighted(usable)
        self._kept = instance.key
        self._kept_until = now + affinity_s
        return instance

    def _pick_by_hash(self, usable: list[Instance], call_hash: int, options: BalancerOptions) -> Instance | None:
        """Return the usable instance for a hash.

        The table holds all instances, so only keys of unusable ones are remapped.
        """
        table_options = (self._instances.version, options.policy, options.ring_size_min, options.ring_size_max)
        if self._table is None or self._table_options != table_options:
            self._table_options = table_options
            # Without the port's name, so that all ports and all releases place an instance alike.
            members = [
                (i, "|".join(map(str, i.key[:-1])), max(1, i.endpoint.weight))
                for i in self._instances.by_key.values()
            ]
            members.sort(key=lambda member: member[1])
            if options.policy == RING_HASH:
                self._table = Ring(members, options.ring_size_min, options.ring_size_max)
            else:
                self._table = Maglev(members)
        if len(usable) == len(self._instances.by_key):
            return self._table.find(call_hash, _always_usable)
        usable_ids = set(map(id, usable))
        return self._table.find(call_hash, lambda instance: id(instance) in usable_ids)

    def _nearest(self, usable: list[Instance], options: BalancerOptions) -> list[Instance]:
        """Return the nearest usable instances. The fewer nearby ones are usable, the more calls spill over."""
        node = options.prefer_node
        zone = options.prefer_zone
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
            total = sum(1 for instance in self._instances.by_key.values() if is_near(instance.endpoint))
            share = OVERPROVISIONING_FACTOR * len(near) / total
            if share >= 1 or self._random() < share:
                return near
        return usable

    @staticmethod
    def _weight(instance: Instance, now: float | None) -> float:
        """Return an instance's weight. ``now`` is given during slow start."""
        weight = max(1, instance.endpoint.weight)
        if now is None:
            return weight
        window = instance.owner.options.slow_start_s
        if not window or now - instance.since >= window:
            return weight
        return weight * max(SLOW_START_MIN_WEIGHT, (now - instance.since) / window)

    def _pick_weighted(self, usable: list[Instance], slow_start_now: float | None = None) -> Instance:
        weights = [self._weight(i, slow_start_now) for i in usable]
        position = self._random() * sum(weights)
        for instance, weight in zip(usable, weights, strict=True):
            position -= weight
            if position < 0:
                return instance
        return usable[-1]

    def _least_loaded(
        self, usable: list[Instance], first: Instance, choice_count: int, slow_start_now: float | None
    ) -> Instance:
        """Return the least loaded of ``choice_count`` instances, including ``first``.

        They are drawn by weight and compared by active calls per unit of weight. The new call is not counted, because
        that would apply the weight twice, and an idle instance with a low weight would get no calls.
        """
        candidates = [first]
        remaining = [i for i in usable if i is not first]
        while remaining and len(candidates) < choice_count:
            candidate = self._pick_weighted(remaining, slow_start_now)
            remaining.remove(candidate)
            candidates.append(candidate)
        return min(candidates, key=lambda i: i.active / self._weight(i, slow_start_now))

    def _round_robin(self, usable: list[Instance], slow_start_now: float | None) -> Instance:
        """Return the next instance by smooth weighted round robin.

        In every sum(weights) picks, each instance is picked as often as its weight, at evenly spread positions.
        """
        total = 0.0
        for instance in usable:
            weight = self._weight(instance, slow_start_now)
            instance.current_weight += weight
            total += weight
        best = max(usable, key=lambda i: i.current_weight)
        best.current_weight -= total
        return best


def _loads(instance: Instance, other: Instance) -> tuple[int, int]:
    """Return how busy an instance is, and how busy the one is that would get its turn.

    Long polls and streams may or may not keep an instance busy, so they count only against the receiver. TCP
    connections that have had a response count only if the receiver keeps some open too. Otherwise an instance that
    rejects each connection with a message would always look less busy.
    """
    if not instance.standing.is_tcp:
        return instance.stats.load, other.active
    if other.active - other.stats.waiting_connections > 1:
        return instance.active, other.active
    return instance.stats.waiting_connections, other.stats.waiting_connections


def _always_usable(instance: Instance) -> bool:
    return True
