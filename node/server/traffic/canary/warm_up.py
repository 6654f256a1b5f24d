"""Gives a slow canary time to warm up. Pure.

Slow calls come in bursts: after a start, in a garbage collection, or while the host is busy. However many calls a
burst has, it proves nothing about the release. So when the canary is found slower, the step holds, and latency is
measured again in *rounds*, each with new calls only. A round ends when it shows that the canary is still slower, or
that it no longer is. The canary is rolled back if it is slower in a round that starts after the slow rounds of this
step have used up its warm-up time.

So one slow period that is shorter than the warm-up never rolls it back. A canary that stays slower is rolled back
after at most the warm-up and two more rounds.
"""

from math import ceil

from msgspec import UnsetType
from msgspec.structs import replace

from node.server.traffic.canary.comparison import Regression, latency_regressions, proven, suspected
from raftstate.model.rows.canary import Canary, Progress, Sample, WarmUp
from raftstate.model.values.durations import format_duration
from raftstate.model.values.latency import NO_LATENCY

ROUND_S_MIN = 10.0
_UNUSED = WarmUp()


def timed(progress: Progress, busy_s: float) -> WarmUp | UnsetType:
    """Return the warm-up after a time in which the canary has had calls."""
    warm_up = progress.warm_up or _UNUSED
    return replace(warm_up, round_s=warm_up.round_s + busy_s) if warm_up.calls_needed else progress.warm_up


def lasting_slowness(canary: Canary) -> Regression | None:
    """Return how the canary is slower, if it has no warm-up time left."""
    warm_up = canary.progress.warm_up or _UNUSED
    limit_s = canary.thresholds.warm_up_s
    is_last_round = warm_up.calls_needed and warm_up.spent_s >= limit_s
    return _slowness(canary) if is_last_round or not limit_s else None


def after_look(canary: Canary) -> Progress:
    """Return the progress with a new round if the canary is slower, or without a round if that has cleared it."""
    progress = canary.progress
    warm_up = progress.warm_up or _UNUSED
    if regression := _slowness(canary):
        calls_needed = max(canary.schedule.min_calls, regression.calls_min)
        new_round = WarmUp(warm_up.spent_s + warm_up.round_s, 0.0, calls_needed)
        return replace(progress, total=_without_latency(progress.total), warm_up=new_round)
    if warm_up.calls_needed and _is_cleared(canary, warm_up):
        return replace(progress, warm_up=WarmUp(warm_up.spent_s))
    return progress


def waits_for(canary: Canary) -> str:
    """Return what an open round needs."""
    warm_up = canary.progress.warm_up or _UNUSED
    if not warm_up.calls_needed:
        return ""
    left_s = ceil(max(0.0, canary.thresholds.warm_up_s - warm_up.spent_s - warm_up.round_s))
    calls = min(canary.progress.total.canary.latency.total, warm_up.calls_needed)
    return (
        f"a lower latency: the canary was slower, and is measured again ({calls} of {warm_up.calls_needed} calls, "
        f"{format_duration(left_s)} of its warm-up left)"
    )


def _slowness(canary: Canary) -> Regression | None:
    progress = canary.progress
    warm_up = progress.warm_up or _UNUSED
    if not warm_up.calls_needed:
        return proven(canary, latency_regressions(canary.thresholds, progress.total, progress.recent_total))
    if warm_up.round_s < ROUND_S_MIN:
        return None
    # The recent calls reach back into the round before.
    return proven(canary, latency_regressions(canary.thresholds, progress.total, Sample()))


def _is_cleared(canary: Canary, warm_up: WarmUp) -> bool:
    progress = canary.progress
    if warm_up.round_s < ROUND_S_MIN or progress.total.canary.latency.total < warm_up.calls_needed:
        return False
    return suspected(latency_regressions(canary.thresholds, progress.total, progress.recent_total)) is None


def _without_latency(sample: Sample) -> Sample:
    return Sample(replace(sample.stable, latency=NO_LATENCY), replace(sample.canary, latency=NO_LATENCY))
