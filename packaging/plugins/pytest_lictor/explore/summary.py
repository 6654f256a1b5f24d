"""The result of a search, as text. Pure."""

from __future__ import annotations

import json
from collections.abc import Iterable, Iterator, Mapping, Sequence
from textwrap import indent

from pytest_lictor.explore.calls import Edge, Faults, format_faults
from pytest_lictor.explore.search import Search, Trial, Verdict

_LISTED_MAX = 5


def headline(search: Search) -> str:
    """Count the runs with different faults, without clean runs and repetitions."""
    if search.failures:
        return f"{len(search.failures)} of {len(search.trials)} runs failed"
    passed = sum(trial.verdict is Verdict.PASSED for trial in search.trials)
    return f"{passed} of {len(search.trials)} runs passed{', and more remain' if search.remaining else ''}"


def title(failure: Trial) -> str:
    suffix = " (the application did not recover)" if failure.verdict is Verdict.NO_RECOVERY else ""
    return format_faults(failure.faults) + suffix


def details(failure: Trial) -> str:
    """Return the error, how to replay it, and what the apps logged."""
    error = failure.outcome.error
    first_line = str(error).partition("\n")[0]
    replay = f"Replay: mesh.explore(only={json.dumps(format_faults(failure.faults))})"
    return f"{type(error).__name__}: {first_line}\n{replay}\n{failure.outcome.logs}".rstrip()


def failures(search: Search) -> str:
    """Return the message of a failed exploration."""
    texts = [f"{title(failure)}\n{indent(details(failure), '    ')}" for failure in search.failures]
    separator = " " if len(texts) == 1 else "\n"
    return f"{headline(search)}:{separator}" + "\n".join(texts)


def dependencies(search: Search) -> dict[Edge, str]:
    """Say for each upstream that was called what its faults led to."""
    calls = [*search.baseline, *(call for trial in search.trials for call in trial.outcome.calls)]
    return {edge: _role(edge, search) for edge in dict.fromkeys(call.edge for call in calls)}


def _role(edge: Edge, search: Search) -> str:
    failures = [trial for trial in search.failures if trial.faults[-1].call.edge == edge]
    if any(len(failure.faults) == 1 for failure in failures):
        return "needed: one fault fails the test"
    if failures:
        earlier = dict.fromkeys(str(fault.call.edge) for fault in failures[0].faults[:-1])
        return f"needed after a fault of {' and '.join(earlier)}"
    trials = [trial for trial in search.trials if trial.faults[-1].call.edge == edge]
    passed = [trial for trial in trials if trial.verdict is Verdict.PASSED]
    if not passed:
        return "unknown: no fault was injected"
    reactions = [call.edge for trial in passed for call in trial.new_calls if call.edge.caller == edge.caller]
    if others := dict.fromkeys(reaction.upstream for reaction in reactions if reaction != edge):
        return f"has a fallback: {', '.join(others)}"
    return "tolerated: it is called again" if reactions else "no retry or fallback, and the test accepts the result"


def gaps(search: Search, unexplored: Mapping[Edge, str]) -> Iterator[tuple[str, list[str]]]:
    """Yield a title and its items for everything that the search could not settle."""

    def with_verdict(verdict: Verdict) -> list[Faults]:
        return [trial.faults for trial in search.trials if trial.verdict is verdict]

    if unexplored:
        yield "Not explored", [f"{edge}: {reason}" for edge, reason in unexplored.items()]
    lists = {
        "Failed, but not each time": with_verdict(Verdict.UNCONFIRMED),
        "Not reached, because the calls differ between runs": with_verdict(Verdict.UNREACHED),
        "A clean run failed afterwards, and a later one passed": search.slow_recoveries,
        "Not tried, because the search ended early": search.remaining,
    }
    for name, sets in lists.items():
        if sets:
            yield f"{name} ({len(sets)})", [format_faults(faults) for faults in sets]


def summary(search: Search, unexplored: Mapping[Edge, str]) -> str:
    """Return the result, the dependencies and the gaps."""
    roles = dependencies(search)
    width = max((len(str(edge)) for edge in roles), default=0)
    lines = [headline(search), *_items(map(title, search.failures)), "Dependencies:"]
    lines += _items(f"{edge!s:{width}}  {role}" for edge, role in roles.items())
    for name, items in gaps(search, unexplored):
        lines += [f"{name}:", *_items(_shortened(items))]
    return "\n".join(lines)


def _items(texts: Iterable[str]) -> list[str]:
    return [f"  {text}" for text in texts]


def _shortened(items: Sequence[str]) -> Sequence[str]:
    if len(items) <= _LISTED_MAX:
        return items
    return [*items[:_LISTED_MAX], f"and {len(items) - _LISTED_MAX} more"]
