"""The next state of a rollout, from its stored state and one observation. Pure.

The comparison begins once the canary has had ``-min-calls`` calls. Callers eject a failing canary, so it also begins
once the canary's weight should have given it that many.
"""

from math import ceil

import msgspec
from msgspec.structs import replace

from node.server.traffic.canary import warm_up
from node.server.traffic.canary.comparison import (
    FAILING_RATE,
    error_regressions,
    latency_regressions,
    proven,
    suspected,
)
from raftstate.model.rows.canary import (
    BY_EDIT,
    BY_OPERATOR,
    BY_OUTAGE,
    PAUSED,
    PROMOTED,
    ROLLED_BACK,
    RUNNING,
    Canary,
    Margin,
    PauseCause,
    Progress,
    Sample,
    State,
)
from raftstate.model.values.durations import format_duration

RECENT_SAMPLES = 8
IDLE_SAMPLES = 4
"""Until then, the first reports of a step may still be on their way."""
DOWN_GRACE_S = 10.0
"""A shared failure reaches the health checks of both versions at different times. Calls fail over meanwhile."""
OUTAGE_CALLS_MIN = 5
BASELINE_CALLS = 50
OUTAGE_LATENCY_MS = Margin(3.0, 50.0)
MISSED_CALLS_MAX = 5
"""A canary that misses this many of its calls after an error has probably been ejected."""


class Observation(msgspec.Struct, frozen=True):
    """What the leader has seen since its last observation."""

    elapsed_s: float
    sample: Sample
    stable_instances: int
    canary_instances: int
    """Both count only healthy instances."""
    is_complete: bool = True
    """Whether the agents of all known callers have reported."""
    edited: str = ""
    """The kind of an entry that someone else has written."""


def decide(canary: Canary, seen: Observation) -> Canary:
    """Return an active rollout after an observation."""
    if canary.paused_by == BY_EDIT:
        return canary
    if seen.edited:
        return paused_by_edit(canary, seen.edited)
    canary = replace(canary, progress=_recorded(canary, seen))
    if failure := _failure(canary):
        return with_state(canary, ROLLED_BACK, failure)
    canary = replace(canary, progress=warm_up.after_look(canary))
    if canary.paused_by == BY_OPERATOR:
        return canary
    outage = _outage(canary.progress)
    if canary.paused_by == BY_OUTAGE:
        has_recovered = not outage and canary.progress.recent_total.calls
        return at_step(canary, canary.step, "the stable version has recovered") if has_recovered else canary
    if outage and canary.step:
        return with_state(canary, PAUSED, outage, BY_OUTAGE)
    if missing := _missing(canary, seen):
        return replace(canary, progress=replace(canary.progress, waits_for=missing))
    return _advanced(canary)


def with_state(canary: Canary, state: State, reason: str, paused_by: PauseCause = "") -> Canary:
    """Return a rollout in another state. It keeps the figures that led there."""
    progress = replace(canary.progress, waits_for="")
    return replace(canary, state=state, reason=reason, paused_by=paused_by, progress=progress)


def paused_by_edit(canary: Canary, kind: str) -> Canary:
    """Return a rollout that no longer controls its entries."""
    return with_state(canary, PAUSED, f"its {kind} was changed manually, so it cannot roll back either", BY_EDIT)


def at_step(canary: Canary, step: int, reason: str) -> Canary:
    """Return a rollout at the start of a step. A step that starts again, after a pause, gets no new warm-up."""
    used = canary.progress.warm_up if step == canary.step else msgspec.UNSET
    progress = replace(canary.progress, elapsed_s=0.0, total=Sample(), recent=(), bypassed=None, warm_up=used)
    return with_state(replace(canary, step=step, progress=progress), RUNNING, reason)


def _advanced(canary: Canary) -> Canary:
    if not canary.step:
        return at_step(canary, 1, "the canary has a healthy instance")
    reason = f"the step at {canary.weight:g}% passed with {canary.progress.total.canary.calls} calls"
    if canary.step + 1 == len(canary.schedule.steps):
        return with_state(canary, PROMOTED, reason)
    return at_step(canary, canary.step + 1, reason)


def _recorded(canary: Canary, seen: Observation) -> Progress:
    """Add an observation. The progress of an idle service stops changing, and then needs no writes."""
    old = replace(canary.progress, stable_instances=seen.stable_instances, canary_instances=seen.canary_instances)
    if not canary.step:
        return old
    total = old.total.plus(seen.sample)
    recent = (*old.recent, seen.sample)[-RECENT_SAMPLES:]
    median_ms = total.stable.latency.quantile_ms(0.5) if total.stable.latency.total >= BASELINE_CALLS else 0.0
    is_down = seen.stable_instances and not seen.canary_instances
    return replace(
        old,
        elapsed_s=min(old.elapsed_s + seen.elapsed_s, canary.schedule.every_s),
        total=total,
        recent=recent,
        looks=old.looks + any(sample.calls for sample in recent),
        usual_ms=old.usual_ms or median_ms,
        down_s=old.down_s + seen.elapsed_s if is_down else 0.0,
        bypassed=_bypassed(old.bypassed, seen.sample),
        is_stale=not seen.is_complete or (old.is_stale and not seen.sample.canary.calls),
        warm_up=warm_up.timed(old, seen.elapsed_s if seen.sample.canary.calls else 0.0),
    )


def _bypassed(before: int | None, sample: Sample) -> int | None:
    if sample.canary.calls:
        return 0 if sample.canary.errors else None
    return None if before is None else before + sample.stable.calls


def _failure(canary: Canary) -> str:
    """Return why the canary must be withdrawn, if it must."""
    progress = canary.progress
    if progress.down_s >= DOWN_GRACE_S:
        return "the canary has lost all healthy instances"
    errors = error_regressions(canary.thresholds, progress.total, progress.recent_total)
    regression = proven(canary, errors) or warm_up.lasting_slowness(canary)
    return regression.text if regression else ""


def _outage(progress: Progress) -> str:
    """Return why the stable version is no baseline at the moment. A canary that cures its failures may proceed."""
    if not progress.stable_instances:
        return "the stable version has no healthy instance"
    recent = progress.recent_total
    stable = recent.stable
    canary = recent.canary
    is_failing = stable.errors >= max(OUTAGE_CALLS_MIN, FAILING_RATE * stable.calls)
    if is_failing and canary.errors >= FAILING_RATE / 2 * canary.calls:
        return f"both versions are failing: {stable.errors + canary.errors} of the last {recent.calls} calls"
    if progress.usual_ms and stable.calls >= OUTAGE_CALLS_MIN:
        median_ms = min(version.latency.quantile_ms(0.5) for version in (stable, canary) if version.calls)
        if OUTAGE_LATENCY_MS.is_exceeded(median_ms, progress.usual_ms):
            return f"both versions are slow: the p50 latency rose from {progress.usual_ms:.0f} to {median_ms:.0f} ms"
    return ""


def _missing(canary: Canary, seen: Observation) -> str:
    """Return what the step still needs to pass."""
    if not seen.canary_instances:
        return f"a healthy instance with {canary.selector} and a sidecar"
    if not seen.is_complete:
        return "current traffic reports from its callers' agents"
    if not canary.step:
        return ""
    if missing := _missing_evidence(canary):
        return missing
    remaining_s = canary.schedule.every_s - canary.progress.elapsed_s
    return f"another {format_duration(ceil(remaining_s))} in this step" if remaining_s > 0 else ""


def _missing_evidence(canary: Canary) -> str:
    progress = canary.progress
    total = progress.total
    needed = canary.schedule.min_calls
    if not total.calls and len(progress.recent) >= IDLE_SAMPLES:
        return "calls: no built-in sidecar or gateway has reported any in this step"
    if progress.is_stale:
        return "calls: the canary has had none since reports went missing"
    if (progress.bypassed or 0) * canary.weight / 100 >= MISSED_CALLS_MAX:
        return "calls: callers have avoided the canary since its last errors"
    for name, calls in (("canary", total.canary.calls), ("stable version", total.stable.calls)):
        if calls < needed:
            return f"calls: the {name} has had {calls} of {needed}"
    if missing := warm_up.waits_for(canary):
        return missing
    figures = canary.thresholds, total, progress.recent_total
    regression = suspected(error_regressions(*figures)) or suspected(latency_regressions(*figures))
    return f"more calls, to rule out chance: {regression.text}" if regression else ""
