"""Whether a canary is worse than the stable version, by enough to matter and by more than chance explains. Pure."""

from collections.abc import Iterable, Iterator
from math import exp, lgamma, sqrt
from typing import NamedTuple

from raftstate.model.rows.canary import Canary, Margin, Sample, Thresholds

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
TAIL_CALLS_MIN = 500
"""With fewer calls, a cold start or one pause can be the whole tail."""
SUSPICION_LEVEL = 0.1
"""A regression with a lower p-value holds the step until more calls settle it."""


class Regression(NamedTuple):
    """A measure in which the canary exceeds its margin."""

    p_value: float
    text: str
    calls: int
    """The canary's calls that show it."""
    calls_min: int = 0
    """With fewer calls, it may only hold a step."""


def significance_level(look: int) -> float:
    """Return the p-value below which a test at this look, counted from 1, proves a regression.

    The levels of all tests at all looks add up to `FALSE_ROLLBACK_RATE`, however long a rollout takes.
    """
    share = EARLY_LOOKS / ((EARLY_LOOKS + look - 1) * (EARLY_LOOKS + look))
    return FALSE_ROLLBACK_RATE * share / TESTS_PER_LOOK


def proven(canary: Canary, regressions: Iterable[Regression]) -> Regression | None:
    """Return the first regression that chance does not explain, once the step has had enough calls."""
    progress = canary.progress
    # Callers eject a failing canary, so the calls that it should have had count too.
    calls = max(progress.total.canary.calls, progress.total.calls * canary.weight / 100)
    if calls < canary.schedule.min_calls or not progress.stable_instances:
        return None
    level = significance_level(progress.looks)
    return next((item for item in regressions if item.p_value < level and item.calls >= item.calls_min), None)


def suspected(regressions: Iterable[Regression]) -> Regression | None:
    """Return the first regression that is unlikely to be chance."""
    return next((item for item in regressions if item.p_value < SUSPICION_LEVEL), None)


def error_regressions(thresholds: Thresholds, step: Sample, recent: Sample) -> Iterator[Regression]:
    """Yield where the canary has more errors. The whole step reveals a small regression, recent calls a new one."""
    for sample in (step, recent):
        yield from _more_errors(sample, thresholds)


def latency_regressions(thresholds: Thresholds, step: Sample, recent: Sample) -> Iterator[Regression]:
    """Like `error_regressions`, for where it is slower."""
    for sample in (step, recent):
        yield from _slower(sample, 50, thresholds.p50_ms)
    yield from _slower(step, 95, thresholds.p95_ms, TAIL_CALLS_MIN)


def _more_errors(sample: Sample, thresholds: Thresholds) -> Iterator[Regression]:
    canary = sample.canary
    stable = sample.stable
    if not (canary.calls and stable.calls):
        return
    for outcome, margin, new, old in (
        ("failed", thresholds.error_rate, canary.errors, stable.errors),
        (
            "got a 4xx or its gRPC equivalent",
            thresholds.client_error_rate,
            canary.client_errors,
            stable.client_errors,
        ),
    ):
        if margin.is_exceeded(new / canary.calls, old / stable.calls):
            yield Regression(
                p_value(new, canary.calls, old, stable.calls),
                f"{new} of {canary.calls} calls to the canary {outcome} ({new / canary.calls:.1%}), "
                f"against {old / stable.calls:.1%} for the stable version",
                canary.calls,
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
            canary.total,
            calls_min,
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
