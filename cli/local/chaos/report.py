"""The printed report of a chaos run. Pure: a report in, lines of text out."""

import itertools
from collections import Counter
from dataclasses import dataclass

from cli.local.chaos.history import READ, Fault, History
from cli.local.chaos.runner import Report


@dataclass(frozen=True)
class WriteGap:
    """An interval in which no write was acknowledged, although clients kept trying.

    It lasts at least as long as its faults. The part without an active fault is the cluster's recovery time.
    """

    begin_s: float
    end_s: float
    faults: tuple[Fault, ...]
    """The faults that overlap the gap, in order."""

    @property
    def length_s(self) -> float:
        """Return the gap's length in seconds."""
        return self.end_s - self.begin_s

    @property
    def fault_free_s(self) -> float:
        """Return the longest part of the gap in which no fault was active."""
        longest_s = 0.0
        position_s = self.begin_s
        for fault in sorted(self.faults, key=lambda item: item.begin_s):
            longest_s = max(longest_s, fault.begin_s - position_s)
            position_s = max(position_s, fault.end_s)
        return max(longest_s, self.end_s - position_s)


def write_gaps(history: History) -> list[WriteGap]:
    """Return the gaps between acknowledged writes, longest first.

    The earliest gap starts with the run. The latest ends when the clients stopped, since their last attempts may have
    had no response.
    """
    ack_times = sorted(op.returned_s for op in history.operations if op.kind != READ and op.completed)
    stopped_s = history.clients_stopped_s or max(
        (op.invoked_s for op in history.operations), default=history.duration_s
    )
    pairs = itertools.pairwise([0.0, *ack_times, max([stopped_s, *ack_times])])
    gaps = [WriteGap(begin_s, end_s, _overlapping(history.faults, begin_s, end_s)) for begin_s, end_s in pairs]
    return sorted(gaps, key=lambda gap: -gap.length_s)


def _overlapping(faults: list[Fault], begin_s: float, end_s: float) -> tuple[Fault, ...]:
    return tuple(fault for fault in faults if fault.begin_s < end_s and fault.end_s > begin_s)


def describe(gap: WriteGap) -> str:
    """Return a line that describes a gap."""
    faults = "; ".join(
        f"{fault.kind} {', '.join(fault.nodes)} {fault.begin_s:.1f}-{fault.end_s:.1f} s" for fault in gap.faults
    )
    return (
        f"{gap.length_s:.2f} s from {gap.begin_s:.1f} to {gap.end_s:.1f} s, {gap.fault_free_s:.2f} s of it "
        f"continuously fault-free ({faults or 'no fault'})"
    )


REPORTED_GAPS_MAX = 5
REPORTED_GAP_MIN_S = 1.0
"""Shorter gaps are normal: an election causes them."""


def lines(report: Report) -> list[str]:
    """Return the report: faults, responses, and violations if there are any."""
    history = report.history
    kinds = Counter(fault.kind for fault in history.faults)
    reads = Counter(op.mode for op in history.operations if op.kind == READ)
    writes = [op for op in history.operations if op.kind != READ]
    unknown_count = sum(1 for op in writes if not op.completed)
    gaps = write_gaps(history)
    terms = {(span.datacenter, span.term) for span in history.leaders if span.leader}
    out = [
        f"Seed {history.seed}, {history.duration_s:.0f} s, {len(history.operations)} operations on "
        f"{len(report.verdicts)} keys, {report.acknowledged} acknowledged registrations",
        "  faults     " + (", ".join(f"{count} {kind}" for kind, count in sorted(kinds.items())) or "none"),
        f"  leaders    {len(terms)} terms had a leader",
        "  reads      " + ", ".join(f"{count} {mode}" for mode, count in sorted(reads.items())),
        f"  writes     {len(writes) - unknown_count} acknowledged, {unknown_count} of unknown outcome, longest gap "
        f"{gaps[0].length_s:.2f} s without a write",
    ]
    if remote := Counter(op.kind == READ for op in history.operations if op.is_remote and op.completed):
        out.append(f"  remote     {remote[True]} reads and {remote[False]} acknowledged writes crossed a link")
    out += [f"  gap        {describe(gap)}" for gap in gaps[:REPORTED_GAPS_MAX] if gap.length_s >= REPORTED_GAP_MIN_S]
    out += [f"  error      {count}x {text}" for text, count in sorted(report.errors.items())]
    for verdict in report.verdicts:
        if verdict.undecided:
            out.append(f"UNDECIDED  {verdict.key}: the search was too large ({verdict.operations} operations)")
        elif not verdict.linearizable:
            out.append(f"VIOLATION  {verdict.key} is not linearizable; none of these can come next:")
            out += [
                f"             {op.invoked_s:.3f}-{op.returned_s:.3f} s {op.client} at {op.node}: "
                f"{op.mode} {op.kind} {op.expected or ''} -> {op.value} {'' if op.succeeded else '(failed)'}"
                for op in verdict.stuck
            ]
    out += [f"VIOLATION  {text}" for text in report.session_violations]
    out += [f"LOST       {text}" for text in report.lost]
    out += [f"MISPLACED  {text}" for text in report.misplaced]
    out += [f"DOWN       {text}" for text in report.unavailable]
    out.append(
        "Passed: every key is linearizable, nothing acknowledged was lost."
        if report.passed
        else "FAILED: see the lines above; the same seed repeats the same faults."
    )
    return out
