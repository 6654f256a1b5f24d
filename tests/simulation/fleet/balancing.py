"""Sends a fleet's calls through the mesh, round robin and least request, and compares the results."""

import bisect
import math
import random
import statistics
from dataclasses import replace

from tests.simulation.fleet.apps import Call, Result, arrivals
from tests.simulation.fleet.cases import RECOVERY_S, Fleet
from tests.simulation.fleet.clock import START
from tests.simulation.fleet.mesh import Mesh
from tests.simulation.fleet.plain_policies import least_request, round_robin
from tests.simulation.fleet.properties import (
    FAILED,
    HARM,
    LEAST_REQUEST,
    MEDIAN,
    MESH,
    MISSED_FAILED,
    MISSED_SLOW,
    RECOVERY_ERRORS,
    RECOVERY_SHARES,
    ROUND_ROBIN,
    SLOW,
    Measures,
)

CHECKED_CALLS = 200
DELAY_S_MIN = 0.05
"""A call is slow if it is delayed by more than this, and by more than twice the usual work."""

Runs = dict[str, list[Result]]
"""By policy."""


def measure(fleet: Fleet, seed: int) -> Measures:
    start = START + fleet.warm_s
    end = start + fleet.disturbance_s
    last = end + RECOVERY_S + CHECKED_CALLS / fleet.rate if fleet.recovers else end
    calls = arrivals(fleet, last - START, random.Random(seed))
    runs = {
        MESH: Mesh(fleet, seed).run(calls),
        ROUND_ROBIN: round_robin(fleet, calls),
        LEAST_REQUEST: least_request(fleet, calls, seed),
    }
    disturbed = _window(calls, start, end)
    measures = _scores(fleet, calls[disturbed], {policy: results[disturbed] for policy, results in runs.items()})
    if fleet.recovers:
        measures[HARM, "in the whole run"] = _failed(runs[MESH]) - _failed(runs[ROUND_ROBIN])
        measures |= _recovery(fleet, seed, calls, runs, _window(calls, end + RECOVERY_S, last))
    return measures


def _scores(fleet: Fleet, calls: list[Call], runs: Runs) -> Measures:
    """Slow calls are compared only with a policy that does not pay for its speed with more failures."""
    failed = {policy: _failed(results) for policy, results in runs.items()}
    slow = {policy: _slow_or_failed(fleet, calls, results) for policy, results in runs.items()}
    fewest_failed = min(failed.values())
    rivals = [policy for policy in (ROUND_ROBIN, LEAST_REQUEST) if failed[policy] <= fewest_failed + HARM.value]
    measures = {
        (HARM, "during the disturbance"): failed[MESH] - failed[ROUND_ROBIN],
        (MISSED_FAILED, ""): failed[MESH] - failed[LEAST_REQUEST],
        (MISSED_SLOW, ""): slow[MESH] - min((slow[policy] for policy in rivals), default=slow[MESH]),
    }
    for policy, results in runs.items():
        measures[FAILED, policy] = failed[policy]
        measures[SLOW, policy] = slow[policy] - failed[policy]
        measures[MEDIAN, policy] = statistics.median(result.latency_s for result in results)
    return measures


def _recovery(fleet: Fleet, seed: int, calls: list[Call], runs: Runs, window: slice) -> Measures:
    """Compare with round robin and, where that differs, with the mesh in a run without the disturbance."""
    results = runs[MESH][window]
    measures = _differences(fleet, results, runs[ROUND_ROBIN][window])
    if all(value <= limit.value for (limit, _), value in measures.items()):
        return measures
    surge = _window(calls, START + fleet.warm_s, START + fleet.warm_s + fleet.surge_s)
    calm = Mesh(replace(fleet, disturbance_s=0), seed).run(calls[: surge.start] + calls[surge.stop :])
    skipped = len(calls) - len(calm)
    others = _differences(fleet, results, calm[window.start - skipped : window.stop - skipped])
    return {name: min(value, others[name]) for name, value in measures.items()}


def _differences(fleet: Fleet, results: list[Result], usual: list[Result]) -> Measures:
    measures = {(RECOVERY_ERRORS, ""): _failed(results) - _failed(usual)}
    for app in range(len(fleet.apps)):
        measures[RECOVERY_SHARES, f"instance {app}"] = _share(usual, app) - _share(results, app)
    return measures


def _window(calls: list[Call], start: float, end: float) -> slice:
    return slice(bisect.bisect_left(calls, (start,)), bisect.bisect_left(calls, (end,)))


def _failed(results: list[Result]) -> float:
    return [result.latency_s for result in results].count(math.inf) / len(results)


def _slow_or_failed(fleet: Fleet, calls: list[Call], results: list[Result]) -> float:
    work_s = max(app.work_s for app in fleet.apps)
    allowed_s = max(DELAY_S_MIN, 2 * work_s)
    pairs = zip(calls, results, strict=True)
    return sum(result.latency_s > work_s * call.work + call.blocks_s + allowed_s for call, result in pairs) / len(
        calls
    )


def _share(results: list[Result], app: int) -> float:
    return sum(result.app == app for result in results) / len(results)
