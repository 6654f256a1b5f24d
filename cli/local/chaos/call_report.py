"""Attributes the failed and slow calls of a chaos run to its faults. Pure."""

from __future__ import annotations

from collections import Counter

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


def call_lines(history: History, slow_s: float) -> list[str]:
    """Return a table with a row for each fault, followed by its errors; empty if no calls were sent."""
    if not history.calls:
        return []
    by_fault: dict[Fault | None, list[MeshCall]] = {fault: [] for fault in (None, *history.faults)}
    for call in history.calls:
        by_fault[_last_fault(history, call)].append(call)
    routes = sorted({call.route + ("" if call.is_timed else " (connect only)") for call in history.calls})
    lines = [f"Calls: {', '.join(routes)}. Slow means over {slow_s:g} s.", "     Time  Calls  Failed   Slow  Fault"]
    for fault, calls in by_fault.items():
        errors = Counter(f"{call.route}: {call.error}" for call in calls if call.error)
        slow = sum(call.is_slow(slow_s) for call in calls)
        name = f"{fault.kind} {', '.join(fault.nodes)}" if fault else "none yet"
        lines.append(f"{fault.begin_s if fault else 0:7.1f} s {len(calls):6} {errors.total():7} {slow:6}  {name}")
        lines += [f"{'':35}{count}x {text}" for text, count in errors.most_common()]
    return lines
