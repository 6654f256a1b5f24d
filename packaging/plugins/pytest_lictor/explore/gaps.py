"""What a search has left open. Pure."""

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from pytest_lictor.explore.baseline import Name
from pytest_lictor.explore.calls import TEST, Edge, Faults, RecordedCall, Status, format_faults
from pytest_lictor.explore.search import Search
from pytest_lictor.explore.steps import Verdict


class Gap(NamedTuple):
    title: str
    items: list[str]
    is_doubt: bool
    """Whether it may hide a bug in what the test's block does. That is worth a warning."""


class Unexplored(NamedTuple):
    """What the relay knows beyond the runs."""

    upstreams: Sequence[Edge] = ()
    relayed: Collection[Edge] = ()
    opaque: Mapping[Edge, str] = {}
    earlier_calls: Sequence[RecordedCall] = ()


def gaps_of(search: Search, unexplored: Unexplored) -> Iterator[Gap]:
    options = search.options
    ignored_edges = {selection.edge for selection in options.ignored if not selection.prefix}
    upstreams = [edge for edge in unexplored.upstreams if edge not in ignored_edges]
    called = called_edges(search)
    opaque = [
        f"{edge}: {'some connections: ' if edge in called else ''}{unexplored.opaque[edge]}"
        for edge in upstreams
        if edge in unexplored.opaque
    ]
    unrelayed = [edge for edge in upstreams if edge not in unexplored.relayed]
    idle = [edge for edge in upstreams if edge not in (*called, *unexplored.opaque, *unrelayed)]
    outside = [
        *(f"{edge}: the service has no command, or is transparent" for edge in unrelayed),
        *(f"{edge}: no run called it" for edge in idle),
        *(f"{selection}: ignored" for selection in options.ignored),
    ]
    first_only = _never_faulted(search, (call for _, call in search.baseline.all))
    earlier = [name for name in _never_faulted(search, unexplored.earlier_calls) if name not in first_only]
    gaps = [
        Gap("Not explored", opaque, True),
        Gap("Not explored, because only the first run made the call", first_only, True),
        Gap("Not explored, because the call always failed", list(map(str, search.baseline.unanswered)), True),
        Gap("No call succeeded in the clean runs", _only_rejected(search), True),
        Gap("The replies may be errors, because their protocol is unknown", _not_understood(search), True),
        *background_gaps(search),
        Gap("Not reached, because the calls differ between runs", _texts(search.unreached), True),
        Gap("No call can have this fault", _unusable_effects(search), True),
        Gap("A clean run failed afterwards, although its calls succeeded", _texts(search.aftereffects), True),
        Gap("Not tried, because the search ended early", _texts(search.remaining), True),
        Gap("A clean run failed afterwards, and a later one passed", _texts(search.slow_recoveries), False),
        Gap("Called only before the exploration", earlier, False),
        Gap("Outside this exploration", outside, False),
    ]
    return (gap for gap in gaps if gap.items)


def background_gaps(search: Search) -> list[Gap]:
    """Return the doubts about what faults did outside of the test's block. They apply to a replay too."""
    found: dict[str, Mapping[Name, Faults]] = {
        "Not called again, so a background job may have died": search.ceased,
        "Now called only by a background job, so the app may not have recovered": search.jobs.left_to_jobs,
        "Called after its run had ended, so no assertion saw it. Have the block wait for it": search.jobs.late,
    }
    if search.failures:  # the search has not checked them
        return []
    return [
        Gap(
            title, [f"{edge}, {name} (after {format_faults(faults)})" for (edge, name), faults in calls.items()], True
        )
        for title, calls in found.items()
        if calls
    ]


def called_edges(search: Search) -> list[Edge]:
    ids = [*(id for id, _ in search.baseline.all), *(id for trial in search.trials for id in trial.calls)]
    return list(dict.fromkeys(id.edge for id in ids if id.edge.caller != TEST))


def _texts(sets: Iterable[Faults]) -> list[str]:
    return [format_faults(faults) for faults in sets]


def _never_faulted(search: Search, calls: Iterable[RecordedCall]) -> list[str]:
    baseline = search.baseline
    tried = [trial.faults[-1].call for trial in search.trials if trial.verdict is not Verdict.UNREACHED]
    covered = {(id.edge, id.operation) for id in (*baseline.targets, *baseline.unanswered, *tried)}
    names = (
        (call.edge, baseline.name_of(call))
        for call in calls
        if call.operation.kinds and not baseline.is_ignored(call)
    )
    return [f"{edge}, {name}" for edge, name in dict.fromkeys(names) if (edge, name) not in covered]


def _only_rejected(search: Search) -> list[str]:
    calls = [call for _, call in search.baseline.all if call.edge.caller != TEST]
    working = {call.edge for call in calls if call.status is Status.SUCCEEDED}
    rejected = {call.edge: call.result for call in calls if call.status is Status.REJECTED}
    return [f"{edge}: {result}" for edge, result in rejected.items() if edge not in working]


def _not_understood(search: Search) -> list[str]:
    calls = [
        *(call for _, call in search.baseline.all),
        *(call for trial in search.trials for call in trial.calls.values()),
    ]
    edges = (call.edge for call in calls if not call.is_understood and call.edge.caller != TEST)
    return list(map(str, dict.fromkeys(edges)))


def _unusable_effects(search: Search) -> list[str]:
    calls = [*search.baseline.targets.values(), *(call for trial in search.trials for call in trial.calls.values())]
    named = [effect for effect, is_named in search.options.effects.items() if is_named]
    return [str(effect) for effect in named if not any(call.could_have_had(effect) for call in calls)]
