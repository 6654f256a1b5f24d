"""Whether a canary is worse than the stable version, by enough to matter and by more than chance explains. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from math import exp, lgamma, sqrt
from typing import NamedTuple

from raftstate.model.rows.canary import Sample

FALSE_ROLLBACK_RATE = 0.005
"""The highest probability that an equally good version is ever found worse, if calls are independent."""
TESTS_PER_LOOK = 7
"""Four measures for the whole step, and three for the recent calls."""
EARLY_LOOKS = 100
"""These share one half of `FALSE_ROLLBACK_RATE`, and all later looks the other."""
LATENCY_CUTS = 200
"""Slow calls are counted above a cut that depends on the data, so its test pays for every bucket of the histogram."""
FAILING_RATE = 0.1
"""From this share of errors, a version counts as failing."""


class Margin(NamedTuple):
    """How much worse a measure must be to matter: by both the factor and the difference."""

    factor: float
    difference: float

    def is_exceeded(self, value: float, baseline: float) -> bool:
        """Whether a value is that much above a baseline."""
        return value >= max(baseline * self.factor, baseline + self.difference)


ERRORS = Margin(1.5, 0.01)
CLIENT_ERRORS = Margin(1.5, 0.25)
MEDIAN_MS = Margin(1.5, 5.0)
TAIL_MS = Margin(3.0, 50.0)
TAIL_CALLS_MIN = 500
"""With fewer calls, a cold start or one pause can be the whole tail."""


class Regression(NamedTuple):
    """A measure in which the canary exceeds its margin."""

    p_value: float
    text: str
    is_tentative: bool = False
    """Whether it may only hold a step."""


def significance_level(look: int) -> float:
    """Return the p-value below which a test at this look, counted from 1, proves a regression.

    The levels of all tests at all looks add up to `FALSE_ROLLBACK_RATE`, however long a rollout takes.
    """
    share = EARLY_LOOKS / ((EARLY_LOOKS + look - 1) * (EARLY_LOOKS + look))
    return FALSE_ROLLBACK_RATE * share / TESTS_PER_LOOK


def regressions(step: Sample, recent: Sample) -> Iterator[Regression]:
    """Yield where the canary looks worse. The whole step reveals a small regression, the recent calls a new one."""
    for sample in (step, recent):
        yield from _more_errors(sample)
        yield from _slower(sample, 50, MEDIAN_MS)
    yield from _slower(step, 95, TAIL_MS, TAIL_CALLS_MIN)


def _more_errors(sample: Sample) -> Iterator[Regression]:
    canary = sample.canary
    stable = sample.stable
    if not (canary.calls and stable.calls):
        return
    for outcome, margin, new, old in (
        ("failed", ERRORS, canary.errors, stable.errors),
        ("got a 4xx", CLIENT_ERRORS, canary.client_errors, stable.client_errors),
    ):
        if margin.is_exceeded(new / canary.calls, old / stable.calls):
            yield Regression(
                p_value(new, canary.calls, old, stable.calls),
                f"{new} of {canary.calls} calls to the canary {outcome} ({new / canary.calls:.1%}), "
                f"against {old / stable.calls:.1%} for the stable version",
            )


def _slower(sample: Sample, percentile: int, margin: Margin, calls_min: int = 0) -> Iterator[Regression]:
    if sample.stable.errors >= FAILING_RATE * sample.stable.calls:
        return  # a version that fails quickly is no baseline
    canary = sample.canary.latency
    stable = sample.stable.latency
    new_ms = canary.quantile_ms(percentile / 100)
    old_ms = stable.quantile_ms(percentile / 100)
    if margin.is_exceeded(new_ms, old_ms):
        cut_ms = sqrt(new_ms * old_ms)
        chance = p_value(canary.count_above(cut_ms), canary.total, stable.count_above(cut_ms), stable.total)
        yield Regression(
            chance * LATENCY_CUTS,
            f"the canary's p{percentile} latency is {new_ms:.0f} ms over {canary.total} calls, "
            f"against {old_ms:.0f} ms for the stable version",
            is_tentative=canary.total < calls_min,
        )


def p_value(bad: int, calls: int, other_bad: int, other_calls: int) -> float:
    """Return a close upper bound on the chance that at least ``bad`` of all bad calls fall to one of equal versions.

    This is Fisher's exact test, one-sided. The terms of its sum shrink ever faster, so a geometric series bounds it.
    """
    ratio = (calls - bad) * other_bad / ((bad + 1) * (other_calls - other_bad + 1))
    if ratio >= 1:
        return 1.0
    ways = _log_choose(calls, bad) + _log_choose(other_calls, other_bad)
    first_term = exp(ways - _log_choose(calls + other_calls, bad + other_bad))
    return min(1.0, first_term / (1 - ratio))


def _log_choose(total: int, chosen: int) -> float:
    return lgamma(total + 1) - lgamma(chosen + 1) - lgamma(total - chosen + 1)
