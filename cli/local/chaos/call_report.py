"""Attributes the failed and slow calls of a chaos run to its faults. Pure."""

from collections import Counter
from typing import NamedTuple

from cli.local.chaos.history import Fault, History, MeshCall


def _last_fault(history: History, call: MeshCall) -> Fault | None:
    """Return the first fault that a call overlaps, or else the last one before it, whose effects may linger."""
    begun = [fault for fault in history.faults if fault.begin_s <= call.end_s]
    return next((fault for fault in begun if fault.end_s >= call.begin_s), begun[-1] if begun else None)


def unrecovered_routes(history: History) -> list[str]:
    """Return the routes that have worked, but not since the last fault ended."""
    if not history.faults:
        return []
    successes = [call for call in history.calls if not call.error]
    recovered = {call.route for call in successes if call.begin_s >= history.faults[-1].end_s}
    return sorted({call.route for call in successes} - recovered)


class CallRow(NamedTuple):
    """The calls that one fault may have affected."""

    begin_s: float
    fault: str
    calls: int
    failed: int
    slow: int
    errors: list[str]


def call_rows(history: History, slow_s: float) -> list[CallRow]:
    """Return a row for the time before the first fault, and one for each fault."""
    by_fault: dict[Fault | None, list[MeshCall]] = {fault: [] for fault in (None, *history.faults)}
    for call in history.calls:
        by_fault[_last_fault(history, call)].append(call)
    rows = []
    for fault, calls in by_fault.items():
        errors = Counter(f"{call.route}: {call.error}" for call in calls if call.error)
        texts = [f"{count}x {text}" for text, count in errors.most_common()]
        slow = sum(call.is_slow(slow_s) for call in calls)
        name = f"{fault.kind} {', '.join(fault.nodes)}" if fault else "none yet"
        rows.append(CallRow(fault.begin_s if fault else 0, name, len(calls), errors.total(), slow, texts))
    return rows


def call_totals(history: History, slow_s: float) -> str:
    """Return the headline of a run with calls."""
    failed = sum(bool(call.error) for call in history.calls)
    slow = sum(call.is_slow(slow_s) for call in history.calls)
    return f"{failed} of {len(history.calls)} calls failed, and {slow} took over {slow_s:g} s"


def call_lines(history: History, slow_s: float) -> list[str]:
    """Return a table with a row for each fault, followed by its errors; empty if no calls were sent."""
    if not history.calls:
        return []
    routes = sorted({call.route + ("" if call.is_timed else " (connect only)") for call in history.calls})
    lines = [f"Calls: {', '.join(routes)}. {call_totals(history, slow_s)}.", "     Time  Calls  Failed   Slow  Fault"]
    for row in call_rows(history, slow_s):
        lines.append(f"{row.begin_s:7.1f} s {row.calls:6} {row.failed:7} {row.slow:6}  {row.fault}")
        lines += [f"{'':35}{text}" for text in row.errors]
    return lines
