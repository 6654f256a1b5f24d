"""Checks a case against the properties, and shrinks one that violates them."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import MISSING, fields, replace
from importlib import import_module
from typing import NamedTuple

from tests.simulation.fleet.cases import App, Case, Fleet, Host, Rollout
from tests.simulation.fleet.properties import (
    BENEFITS,
    LEAST_REQUEST,
    MEDIAN,
    MESH,
    MISSED_MEDIAN,
    ROUND_ROBIN,
    Limit,
    Measures,
)

RERUNS = 10
FLEET_RERUNS = 3
"""A fleet's run has hundreds of calls, and a rollout has only one verdict."""
_MODELS = {Fleet: "balancing", Host: "sessions", Rollout: "canary"}


class Violation(NamedTuple):
    limit: Limit
    where: str
    value: float

    def __str__(self) -> str:
        text = self.limit.text.format(self.value)
        return f"{text} ({self.where})" if self.where else text


def measure(case: Case, seed: int) -> Measures:
    """Run a case once, with the arrivals of a seed."""
    model = import_module(f"{__package__}.{_MODELS[type(case)]}")  # only now, after `clock.install`
    return model.measure(case, seed)


def confirmed(case: Case, seed: int) -> Measures:
    """Return the measures of one run or, if that exceeds a limit, the averages of reruns with new arrivals."""
    measures = measure(case, seed)
    if not violation_in(measures):
        return measures
    return averages(case, seed + 1, FLEET_RERUNS if isinstance(case, Fleet) else RERUNS)


def averages(case: Case, first_seed: int, runs: int) -> Measures:
    means: Counter[tuple[Limit, str]] = Counter()
    for seed in range(first_seed, first_seed + runs):
        means.update({name: value / runs for name, value in measure(case, seed).items()})
    return means


def check(case: Case, seed: int = 0) -> Violation | None:
    """Return a limit that one run exceeds, and that reruns exceed on average."""
    return violation_in(confirmed(case, seed))


def check_harm(case: Case, seed: int = 0) -> Violation | None:
    """Like `check`, but a missed benefit is no violation."""
    measures = confirmed(case, seed)
    return violation_in({name: value for name, value in measures.items() if name[0] not in BENEFITS})


def violation_in(measures: Measures) -> Violation | None:
    exceeded = (Violation(limit, where, value) for (limit, where), value in measures.items() if value > limit.value)
    return next(exceeded, None)


def check_situation(fleet: Fleet, runs: int = FLEET_RERUNS) -> Violation | None:
    """Return how an ordinary situation is clearly worse than with round robin or least request."""
    measures = averages(fleet, 0, runs)
    best_s = min(measures[MEDIAN, ROUND_ROBIN], measures[MEDIAN, LEAST_REQUEST])
    return violation_in(measures | {(MISSED_MEDIAN, ""): measures[MEDIAN, MESH] / best_s - 1})


def shrink(case: Case, violation: Violation, seed: int) -> tuple[Case, Violation]:
    """Return a case that exceeds the same limit, and no longer does after any further simplification."""
    for candidate in _simpler(case):
        found = check(candidate, seed)
        if found and found.limit == violation.limit:
            return shrink(candidate, found, seed)
    return case, violation


def _simpler(case: Case) -> Iterator[Case]:
    if isinstance(case, Fleet):
        yield from _with_fewer_apps(case)
    yield from _with_a_default(case)
    if isinstance(case, Fleet):
        for at, app in enumerate(case.apps):
            for simpler in _with_a_default(app):
                yield replace(case, apps=(*case.apps[:at], simpler, *case.apps[at + 1 :]))


def _with_fewer_apps(fleet: Fleet) -> Iterator[Fleet]:
    """Remove an instance and its part of the calls, as long as at least half of the instances are healthy."""
    for at in range(len(fleet.apps)):
        apps = fleet.apps[:at] + fleet.apps[at + 1 :]
        faults = sum(bool(app.fault) for app in apps)
        if len(apps) >= 2 and 2 * faults <= len(apps):
            yield replace(fleet, apps=apps, rate=round(fleet.rate * len(apps) / len(fleet.apps), 1))


def _with_a_default(value: Case | App) -> Iterator[Case | App]:
    for name, default in _changed_fields(value).items():
        if default is not MISSING and name != "disturbance_s":  # a run with few calls measures only chance
            yield replace(value, **{name: default})


def _changed_fields(value: Case | App) -> dict[str, object]:
    return {field.name: field.default for field in fields(value) if getattr(value, field.name) != field.default}


def source(value: object) -> str:
    """Return a case as Python code, without its defaults."""
    if isinstance(value, tuple):
        return f"({', '.join(map(source, value))})"
    if not isinstance(value, Case | App):
        return repr(value)
    arguments = [f"{name}={source(getattr(value, name))}" for name in _changed_fields(value)]
    return f"{type(value).__name__}({', '.join(arguments)})"
