"""The result of a search, as text. Pure."""

import json
import traceback
from collections.abc import Iterable, Sequence
from pathlib import PurePath
from textwrap import indent

from pytest_lictor.explore.baseline import Calls
from pytest_lictor.explore.calls import Edge, Status, format_faults
from pytest_lictor.explore.gaps import Gap, called_edges
from pytest_lictor.explore.search import Search
from pytest_lictor.explore.steps import Outcome, Trial, Verdict

_LISTED_MAX = 5
_CALLS_MAX = 10
_DETAILED_FAILURES_MAX = 3
_SUFFIXES = {
    Verdict.NO_RECOVERY: " (the application did not recover)",
    Verdict.INTERMITTENT: " (not each time)",
}


def headline(search: Search) -> str:
    """Count the runs with different faults, without clean runs and repetitions."""
    if search.failures:
        return f"{len(search.failures)} of {len(search.trials)} runs failed"
    passed = sum(trial.verdict is Verdict.PASSED for trial in search.trials)
    return f"{passed} of {len(search.trials)} runs passed{', and more remain' if search.remaining else ''}"


def title(failure: Trial) -> str:
    suffix = _SUFFIXES.get(failure.verdict, "")
    if not failure.outcome.reached_faults:
        suffix += " (not every fault had happened)"
    return format_faults(failure.faults) + suffix


def error_of(outcome: Outcome) -> str:
    """Return the first line of a run's exception, after its place in the test's block."""
    error = outcome.error
    assert error is not None
    first_line = str(error).partition("\n")[0]
    frames = traceback.extract_tb(error.__traceback__, limit=1)
    place = "".join(f"{PurePath(frame.filename).name}:{frame.lineno}: " for frame in frames)
    return f"{place}{type(error).__name__}: {first_line}"


def call_table(calls: Calls) -> str:
    """List calls with their results. Of many, it shows those around the first that failed."""
    rows = [(str(id), call.result) for id, call in calls.items()]
    failed = [index for index, call in enumerate(calls.values()) if call.status is Status.FAILED]
    injected = [index for index, call in enumerate(calls.values()) if call.is_affected]
    center = (injected or failed or [0])[0]
    start = max(0, min(center - _CALLS_MAX // 2, len(rows) - _CALLS_MAX))
    shown = rows[start : start + _CALLS_MAX]
    width = max((len(name) for name, _ in shown), default=0)
    lines = [f"{name:{width}}  {result}" for name, result in shown]
    if start:
        lines.insert(0, f"({start} earlier calls)")
    if later := len(rows) - start - len(shown):
        lines.append(f"({later} later calls)")
    return "\n".join(_items(lines or ["none"]))


def _replay(failure: Trial) -> str:
    return f"Replay: mesh.explore(only={json.dumps(format_faults(failure.faults), ensure_ascii=False)})"


def details(failure: Trial, *, with_logs: bool = True) -> str:
    """Return the error, the calls and the log lines of that run, and how to replay it."""
    lines = [error_of(failure.outcome), "Calls:", call_table(failure.calls)]
    if failure.clean_calls is not None:
        lines += ["Calls of the last clean run:", call_table(failure.clean_calls)]
    if with_logs and failure.outcome.logs:
        lines += ["Logs:", indent(failure.outcome.logs, "  ")]
    return "\n".join([*lines, _replay(failure)])


def failures(search: Search) -> str:
    """Return the message of a failed exploration. The page has the details of all failures."""
    texts = []
    for index, failure in enumerate(search.failures):
        text = details(failure) if index < _DETAILED_FAILURES_MAX else error_of(failure.outcome)
        texts.append(f"{title(failure)}\n{indent(text, '    ')}")
    separator = " " if len(texts) == 1 else "\n"
    return f"{headline(search)}:{separator}" + "\n".join(texts)


def dependencies(search: Search) -> dict[Edge, str]:
    """Say for each upstream that was called what its faults led to."""
    return {edge: _role(edge, search) for edge in called_edges(search)}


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
    facts = ["the test passed"]
    if repeated := sum(trial.has_repeated_call for trial in passed):
        facts.append(f"the failed call was repeated in {repeated} of {len(passed)} runs")
    if others := dict.fromkeys(upstream for trial in passed for upstream in _new_upstreams(trial)):
        facts.append(f"{edge.caller} then called {', '.join(others)}")
    return "; ".join(facts)


def _new_upstreams(trial: Trial) -> list[str]:
    """Return the upstreams that the caller called only with the last fault."""
    caller = trial.faults[-1].call.edge.caller
    usual = {id.edge for id in trial.parent}
    return [id.edge.upstream for id in trial.calls if id.edge.caller == caller and id.edge not in usual]


def summary(search: Search, gaps: Sequence[Gap]) -> str:
    """Return the dependencies and the gaps. The message of a failure already has the headline."""
    roles = dependencies(search)
    width = max((len(str(edge)) for edge in roles), default=0)
    lines = [] if search.failures else [headline(search)]
    lines += ["Dependencies:", *_items(f"{edge!s:{width}}  {role}" for edge, role in roles.items())]
    return "\n".join([*lines, listed(gaps)]).rstrip()


def listed(gaps: Iterable[Gap]) -> str:
    lines = []
    for gap in gaps:
        lines += [f"{gap.title}:", *_items(_shortened(gap.items))]
    return "\n".join(lines)


def _items(texts: Iterable[str]) -> list[str]:
    return [f"  {text}" for text in texts]


def _shortened(items: Sequence[str]) -> Sequence[str]:
    if len(items) <= _LISTED_MAX:
        return items
    return [*items[:_LISTED_MAX], f"and {len(items) - _LISTED_MAX} more"]
