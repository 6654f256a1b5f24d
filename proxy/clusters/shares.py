"""The ``peak_ewma`` policy: reduces the share of an instance that fails more or is slower than most others. Pure.

Instances are taken in turn. A *share* is the fraction of its turns that an instance takes; it passes the rest.
Looking good earns nothing, because an instance that is broken can be quick, idle and free of errors.
``docs/design/load-balancing.md`` has all rules and their bounds.
"""

from __future__ import annotations

import math
from typing import Final

from proxy.clusters.call_stats import FADE_S, RATE_NOISE, CallStats, latency_s
from proxy.clusters.failure_budget import FailureBudget

STANDARD_ERRORS: Final = 3.0
"""A difference within this many standard errors is attributed to chance."""
SLOW_LEVEL: Final = 0.7
"""An instance may be twice as slow as the others, or twice as fast."""
SATURATED_LEVEL: Final = 0.4
"""Nearby instances may be 1.5 times slower again, because a call to another zone has a price."""
BROKEN_RATE: Final = 0.5
"""An instance that fails more of its calls is no standard for the others."""
DEAD_RATE: Final = 0.8
UNCONFIRMED_FACTOR: Final = 8.0
"""An instance may hang if it has this many times the others' unconfirmed connections."""
DEVIATION_MIN: Final = 0.2
ERROR_PENALTY: Final = 20.0
LATENCY_PENALTY: Final = 6.0
"""A share is ``exp(-penalty * excess)``: a tenth for 12% more errors, or for three times the latency."""
SHARE_MIN: Final = 0.005
FIRST_SHARE_MIN: Final = 0.03
BACKOFF_S: Final = 30.0
"""Below ``FIRST_SHARE_MIN``, a TCP instance's share falls by 1/e in this time. Its recovery must show soon, because
the failure budget may not see that the others are full."""
RECOVERY_PER_S: Final = 0.2
"""How fast a share can grow, so that callers do not rush back to an instance together."""
SPILL_PER_S: Final = 1.0
SPILL_FADE_S: Final = 30.0
BASELINE_FADE_S: Final = 300.0
INTERVAL_S: Final = 0.1
INTERVAL_PER_INSTANCE_S: Final = 0.001
REDUCED_SHARE: Final = 0.5
"""Below this share, an instance is reported as getting fewer calls."""


class Standing:
    """What a caller knows about one instance, and what follows from it."""

    def __init__(self) -> None:
        self.stats = CallStats()
        self.weight = 1
        self.is_tcp = False
        self.share = 1.0
        self.deserved_share = 1.0
        """What the evidence alone would give it. The failure budget can make ``share`` higher."""
        self.is_ejected = False
        """Whether it is ejected for 5xx responses, which moves all of its calls."""
        self.is_suspect = False
        self.is_typical = True
        """Whether it may get the calls that others lose."""
        self.pace = 1.0
        """The fraction of its turns that it takes: its share, unless it must not gain from the others' passing."""
        self.is_silent = False
        self.was_silent = False
        self.was_failing = False
        """Why the share was last reduced. If neither is set, it was for latency."""
        self._turns = 0.0

    @property
    def error_rate(self) -> float:
        """The fraction of its calls that fail. A silent instance fails all."""
        return 1.0 if self.is_silent else self.stats.errors.value

    @property
    def is_broken(self) -> bool:
        """Whether it fails most of its calls, by more than a standard error."""
        rate = self.error_rate
        chance = math.sqrt(rate * (1.0 - rate) / max(1.0, self.stats.errors.samples))
        return rate - chance > BROKEN_RATE

    def takes_turn(self) -> bool:
        """Count a turn, and return whether the instance takes it."""
        self._turns += self.pace
        if self._turns < 1.0:
            return False
        self._turns -= 1.0
        return True


class Reference:
    """What the working instances of a group show to be normal: the upper median, so only a majority can outdo an
    instance."""

    def __init__(self, group: list[Standing]) -> None:
        working = [item for item in group if not item.is_broken]
        peers = [item.stats for item in working or group]
        self.has_working_instance = bool(working)
        self.error_rate = 0.0
        self.error_variance = 0.25
        self.served = 0.0
        """Of the whole group, or a wrong instance would set the standard while the right one is overloaded."""
        self.unconfirmed = 1.0
        if peers:
            median = sorted(peers, key=_cautious_error_rate)[len(peers) // 2]
            rate = _cautious_error_rate(median)
            self.error_rate = median.errors.value * min(1.0, median.errors.samples)
            self.error_variance = rate * (1.0 - rate)
            self.served = _upper_median([item.stats.served.value for item in group])
            self.unconfirmed = max(1.0, _upper_median([stats.unconfirmed for stats in peers]))
        measured = [stats for stats in peers if stats.level.samples > 1.0]
        self.level = math.inf
        self.deviation = DEVIATION_MIN
        if measured:
            self.level = _upper_median([stats.level.value for stats in measured])
            variance = _upper_median([stats.variance.value for stats in measured])
            self.deviation = max(DEVIATION_MIN, math.sqrt(variance))

    def excess_errors(self, item: Standing) -> float:
        """Return by how much an instance's error rate is higher. One error is always attributed to chance."""
        if item.is_silent and self.has_working_instance:
            return 1.0
        errors = item.stats.errors
        if errors.samples <= 1.0 or errors.value <= self.error_rate:
            return 0.0
        chance = STANDARD_ERRORS * math.sqrt(self.error_variance / errors.samples) + 1.0 / errors.samples
        return max(0.0, errors.value - self.error_rate - chance)

    def excess_level(self, stats: CallStats) -> float:
        """Return by how much an instance's level is too high. One slow response is always attributed to chance."""
        samples = stats.level.samples
        if samples <= 1.0:
            return 0.0
        chance = STANDARD_ERRORS * self.deviation / math.sqrt(samples - 1.0)
        return max(0.0, stats.peak_level(2.0 * self.deviation) - self.level - SLOW_LEVEL - chance)


class Shares:
    """Keeps the shares of one balancer's instances up to date."""

    def __init__(self) -> None:
        self.due_at = 0.0
        self.are_full = True
        """Whether every instance has its full share, and none is ejected for 5xx responses."""
        self.can_move_calls = True
        """Whether there is a typical instance to take them, and the budget is not spent."""
        self.spill = 0.0
        """The fraction of the calls that ignore locality, because the nearby instances are saturated."""
        self.budget = FailureBudget()
        self._updated_at = 0.0
        self._reference = Reference([])
        self._baseline = math.inf
        """The lowest recent level of the nearby instances: their latency without a queue."""

    def record_response(self, item: Standing, status: int, *, is_error: bool, failed: bool) -> None:
        """Record a response. ``is_error`` counts against the instance, and ``failed`` against the budget."""
        item.stats.end_silence()
        if not failed:
            item.stats.served.add(1.0 if status < 300 else 0.0)
        self._record(item, is_error=is_error, failed=failed)

    def _record(self, item: Standing, *, is_error: bool, failed: bool) -> None:
        item.stats.errors.add(1.0 if is_error else 0.0)
        item.stats.failures.add(1.0 if failed else 0.0)
        if not item.is_suspect:
            self.budget.record_call(failed=failed)

    def record_connection(self, item: Standing) -> None:
        """Record a TCP connection as a success at once, because a successful one may not end for hours."""
        item.is_tcp = True
        item.stats.unconfirmed += 1.0
        self._record(item, is_error=False, failed=False)

    def record_unanswered_connection(self, item: Standing, started: float) -> None:
        """Record that such a connection has ended without a response, unless later ones have shown a recovery."""
        if item.stats.is_long_lived(started):
            return
        item.stats.errors.correct()
        item.stats.failures.correct()
        if not item.is_suspect:
            self.budget.correct_call()

    def record_no_response(self, item: Standing) -> None:
        """Record a request that was lost, has timed out, or was abandoned."""
        self._record(item, is_error=True, failed=True)

    def update(self, near: list[Standing], far: list[Standing], now: float) -> None:
        """Compare the instances. Without a locality preference, all of them are near."""
        group = near + far
        elapsed_s = max(0.0, now - self._updated_at)
        self._updated_at = now
        self.due_at = now + INTERVAL_S + INTERVAL_PER_INSTANCE_S * len(group)
        factor = math.exp(-elapsed_s / FADE_S)
        for item in group:
            item.stats.fade(factor)
            item.is_silent = item.stats.is_silent(now)
        self._reference = Reference(group)
        self._update_baseline(near, elapsed_s)
        share_min = self.budget.used**2
        for item in group:
            self._judge(item, elapsed_s)
            item.share = max(item.deserved_share, share_min)
        self.are_full = all(item.share >= 1.0 and not item.is_ejected for item in group)
        self.can_move_calls = share_min < 1.0 and any(item.is_typical for item in group)
        if not self.are_full:
            _set_paces(group)
        self._update_budget(group)
        if far:
            self._update_spill(near, far, elapsed_s)
        else:
            self.spill = 0.0

    def _update_baseline(self, near: list[Standing], elapsed_s: float) -> None:
        """Failing instances count too: if they are overloaded, they are the ones that do the real work.

        One that has yet to respond counts as the slowest, or the first responses would set the standard.
        """
        levels = [item.stats.level.value for item in near if item.stats.level.samples > 1.0]
        levels += [math.inf for item in near if item.stats.errors.samples <= 1.0 and not item.is_broken]
        if 2 * len(levels) > len(near):
            self._baseline = min(_upper_median(levels), self._baseline + elapsed_s / BASELINE_FADE_S)

    def _judge(self, item: Standing, elapsed_s: float) -> None:
        reference = self._reference
        by_errors = math.exp(-ERROR_PENALTY * reference.excess_errors(item))
        by_latency = math.exp(-LATENCY_PENALTY * reference.excess_level(item.stats))
        target = max(SHARE_MIN, by_errors * by_latency)
        if item.is_tcp:
            backoff = min(FIRST_SHARE_MIN, item.deserved_share * math.exp(-elapsed_s / BACKOFF_S))
            target = max(target, backoff)
        if target < item.deserved_share:
            item.was_silent = item.is_silent
            item.was_failing = by_errors < by_latency
        item.deserved_share = min(target, item.deserved_share + RECOVERY_PER_S * elapsed_s)
        item.stats.looks_dead = by_errors < SHARE_MIN and item.stats.errors.value > DEAD_RATE
        item.is_suspect = item.deserved_share < 1.0 or item.is_ejected
        item.is_typical = not item.is_suspect and self._does_usual_work(item)

    def _does_usual_work(self, item: Standing) -> bool:
        """Whether an instance works, serves its calls, and is not much faster than the others at their best."""
        stats = item.stats
        is_quick = stats.level.samples > 1.0 and stats.level.value + SLOW_LEVEL < self._baseline < math.inf
        serves_few = stats.served.samples > 0.0 and stats.served.value < self._reference.served / 2 - RATE_NOISE
        fails_more = item.error_rate > min(BROKEN_RATE, self._reference.error_rate + RATE_NOISE)
        may_hang = stats.unconfirmed > UNCONFIRMED_FACTOR * self._reference.unconfirmed
        return not (fails_more or is_quick or serves_few or may_hang)

    def _update_budget(self, group: list[Standing]) -> None:
        rates = [item.stats.failures.value for item in group if not item.is_suspect]
        self.budget.update(rates or [0.0], is_moving=not self.are_full)

    def _update_spill(self, near: list[Standing], far: list[Standing], elapsed_s: float) -> None:
        """Spill more while most nearby instances do worse than the far ones or, if those are idle, than before."""
        reference = Reference(far)
        if math.isinf(reference.level):
            reference.level = self._baseline
            reference.deviation = Reference(near).deviation
        worse = 0
        for item in near:
            if reference.excess_errors(item) or reference.excess_level(item.stats) > SATURATED_LEVEL:
                worse += 1
        self.spill *= math.exp(-elapsed_s / SPILL_FADE_S)
        if 2 * worse > len(near):
            self.spill = min(1.0, self.spill + SPILL_PER_S * elapsed_s)

    def explain(self, item: Standing) -> str:
        """Return why an instance has a reduced share."""
        reference = self._reference
        stats = item.stats
        if item.was_silent:
            return "it does not respond to them"
        if item.was_failing:
            return f"{stats.errors.value:.0%} of them fail, against a median of {reference.error_rate:.0%}"
        text = f"it responds in {latency_s(stats.peak_level()) * 1000:.0f} ms"
        if math.isinf(reference.level):
            return text
        return f"{text}, against a median of {latency_s(reference.level) * 1000:.0f} ms"


def _set_paces(group: list[Standing]) -> None:
    """Let an unsuspected instance that is not typical pass as often as the others do on average.

    It then gets the same calls as if nobody passed.
    """
    others = [item for item in group if item.is_suspect or item.is_typical]
    taken = sum([item.share * item.weight for item in others if not item.is_ejected], 0.0)
    average = taken / sum([item.weight for item in others])
    for item in group:
        item.pace = item.share if item.is_suspect or item.is_typical else average


def _cautious_error_rate(stats: CallStats) -> float:
    """Return an error rate that tends to one half where there is little evidence."""
    errors = stats.errors
    return (errors.value * errors.samples + 0.5) / (errors.samples + 1.0)


def _upper_median(values: list[float]) -> float:
    return sorted(values)[len(values) // 2]
