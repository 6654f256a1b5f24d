"""The timeline of a chaos run as SVG: operations, faults and the leader of each term on one time axis.

Pure: a history in, SVG text out.
"""

from collections import Counter
from html import escape

from cli.local.chaos.history import SLOW_S, History

WIDTH = 1180
LEFT = 110
RIGHT = 20
HEAD_H = 46
LANE_H = 28
CHART_H = 130
FAULT_Y = 3
FAULT_H = 12

# Within a lane: faults above, the node's terms as leader below, so that neither hides the other.
LEAD_Y = 17
LEAD_H = 8

BUCKET_S_MIN = 0.1
FAULTS = {
    "kill": ("#c0392b", "killed"),
    "kill-all": ("#641e16", "all killed"),
    "pause": ("#e67e22", "paused"),
    "partition": ("#7d3c98", "partitioned"),
    "one-way": ("#d98ad9", "inbound blocked"),
    "disk-full": ("#7e5109", "disk full"),
    "skew": ("#f1c40f", "clock skewed"),
    "link": ("#e84393", "links cut"),
    "load": ("#ff7f6b", "overloaded"),
    "stall": ("#b9770e", "stalled"),
    "slow-disk": ("#6e2c00", "slow disk"),
    "slow-link": ("#af7ac5", "slow links"),
    "kill-app": ("#ff3b30", "app killed"),
    "pause-app": ("#f5b041", "app paused"),
    "kill-sidecar": ("#a04000", "sidecar killed"),
    "stop-instance": ("#85929e", "stopped"),
    "kill-host": ("#922b21", "host killed"),
    "pause-host": ("#ca6f1e", "host paused"),
    "partition-host": ("#5b2c6f", "host partitioned"),
}
"""The colour of each fault, and what it did to its nodes."""
UNKNOWN_FAULT = ("#566573", "other fault")
TERM_COLOURS = ("#1f618d", "#1e8449", "#5dade2", "#58d68d", "#154360", "#117864")
"""Shades of blue and green, which no fault uses."""


class _Canvas:
    """Collects SVG elements; x is seconds, y is pixels."""

    def __init__(self, duration_s: float) -> None:
        self.parts: list[str] = []
        self.scale = (WIDTH - LEFT - RIGHT) / max(duration_s, 0.001)

    def x(self, at_s: float) -> float:
        return LEFT + at_s * self.scale

    def text(self, x: float, y: float, text: str, *, anchor: str = "start", size: int = 12) -> None:
        self.parts.append(
            f'<text x="{x:.1f}" y="{y:.1f}" font-size="{size}" text-anchor="{anchor}">{escape(text)}</text>'
        )

    def box(self, begin_s: float, end_s: float, y: float, height: float, colour: str, tip: str) -> None:
        width = max((end_s - begin_s) * self.scale, 1.5)
        self.parts.append(
            f'<rect x="{self.x(begin_s):.1f}" y="{y:.1f}" width="{width:.1f}" height="{height:.1f}" '
            f'fill="{colour}"><title>{escape(tip)}</title></rect>'
        )

    def line(self, at_s: float, top: float, bottom: float, colour: str) -> None:
        x = self.x(at_s)
        self.parts.append(f'<line x1="{x:.1f}" x2="{x:.1f}" y1="{top:.1f}" y2="{bottom:.1f}" stroke="{colour}"/>')


def draw(history: History, nodes: list[str], slow_s: float = SLOW_S) -> str:
    """Return the timeline as an SVG document.

    The apps' calls come first. Each node has a lane with its faults and its terms as leader. Two charts follow: the
    operations per interval (completed, or with an unknown outcome), and the slowest response of each interval.
    """
    canvas = _Canvas(history.duration_s)
    top = _draw_calls(canvas, history, HEAD_H, slow_s)
    canvas.text(LEFT, 20, f"Chaos run, seed {history.seed}: {len(history.operations)} operations", size=15)
    _draw_legend(canvas, history)
    for row, node in enumerate(nodes):
        y = top + row * LANE_H
        canvas.text(LEFT - 8, y + 18, node, anchor="end")
        canvas.parts.append(
            f'<rect x="{LEFT}" y="{y + 2:.1f}" width="{WIDTH - LEFT - RIGHT}" height="{LANE_H - 4}" '
            'style="fill: var(--sunken, #eef1f3)"/>'
        )
    for fault in history.faults:
        for node in fault.nodes:
            if node in nodes:
                y = top + nodes.index(node) * LANE_H + FAULT_Y
                tip = f"{fault.kind} {node} {fault.begin_s:.2f}-{fault.end_s:.2f} s"
                colour, _ = FAULTS.get(fault.kind, UNKNOWN_FAULT)
                canvas.box(fault.begin_s, fault.end_s, y, FAULT_H, colour, tip)
    for number, span in enumerate(history.leaders, 1):
        later = (other.since_s for other in history.leaders[number:] if other.datacenter == span.datacenter)
        end_s = next(later, history.duration_s)
        if span.leader in nodes:
            y = top + nodes.index(span.leader) * LANE_H + LEAD_Y
            colour = TERM_COLOURS[span.term % len(TERM_COLOURS)]
            canvas.box(span.since_s, end_s, y, LEAD_H, colour, f"{span.leader} leads term {span.term}")
    bottom = _draw_operations(canvas, history, top + len(nodes) * LANE_H + 20)
    _draw_axis(canvas, history.duration_s, top, bottom)
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{bottom + 30:.0f}" '
        f'viewBox="0 0 {WIDTH} {bottom + 30:.0f}" font-family="system-ui, sans-serif" fill="currentColor">'
        f'<rect width="100%" height="100%" style="fill: var(--surface, white)"/>{"".join(canvas.parts)}</svg>\n'
    )


def _draw_calls(canvas: _Canvas, history: History, y: float, slow_s: float) -> float:
    """Draw a lane for each route, with the worst outcome of each interval; return the lowest y used."""
    bucket_s = max(BUCKET_S_MIN, history.duration_s / 400)
    for route in sorted({call.route for call in history.calls}):
        canvas.text(LEFT, y + 16, f"Calls {route} (green: succeeded, yellow: slow, red: failed)")
        calls = [call for call in history.calls if call.route == route]
        outcomes = (
            ("#5d9c59", "sent", calls),
            ("#f1c40f", "slow", [call for call in calls if call.is_slow(slow_s)]),
            ("#c0392b", "failed", [call for call in calls if call.error]),
        )
        for colour, what, selected in outcomes:
            for bucket, count in Counter(int(call.begin_s / bucket_s) for call in selected).items():
                begin_s = bucket * bucket_s
                canvas.box(begin_s, begin_s + bucket_s, y + 21, FAULT_H, colour, f"{count} {what}, {begin_s:.1f} s")
        y += LANE_H + 8
    return y


def _draw_legend(canvas: _Canvas, history: History) -> None:
    """Draw the legend for leadership and for the faults that occurred."""
    fault_kinds = {fault.kind for fault in history.faults}
    entries = [FAULTS[kind] for kind in FAULTS if kind in fault_kinds]
    entries.append((TERM_COLOURS[0], "leader (one colour per term)"))
    if fault_kinds - FAULTS.keys():
        entries.append(UNKNOWN_FAULT)
    x = float(LEFT)
    for colour, meaning in entries:
        canvas.parts.append(f'<rect x="{x:.1f}" y="28" width="10" height="10" fill="{colour}"/>')
        canvas.text(x + 14, 37, meaning, size=11)
        x += 30 + 6.2 * len(meaning)


def _draw_operations(canvas: _Canvas, history: History, top: float) -> float:
    """Draw completed and unknown operations per interval, then the slowest responses; return the lowest y used."""
    bucket_s = max(BUCKET_S_MIN, history.duration_s / 200)
    completed: Counter[int] = Counter()
    unknown: Counter[int] = Counter()
    slowest: dict[int, float] = {}
    for op in history.operations:
        if op.completed:
            bucket = int(op.returned_s / bucket_s)
            completed[bucket] += 1
            slowest[bucket] = max(slowest.get(bucket, 0.0), op.returned_s - op.invoked_s)
        else:
            unknown[int(op.invoked_s / bucket_s)] += 1
    max_count = max([*completed.values(), *unknown.values(), 1])
    base = top + CHART_H
    canvas.text(LEFT - 8, top + 12, f"{max_count / bucket_s:.0f}/s", anchor="end", size=11)
    canvas.text(LEFT - 8, base, "operations", anchor="end", size=11)
    for counts, colour, what in ((completed, "#5d9c59", "completed"), (unknown, "#c0392b", "outcome unknown")):
        for bucket, count in sorted(counts.items()):
            height = count / max_count * CHART_H
            begin = bucket * bucket_s
            canvas.box(begin, begin + bucket_s * 0.9, base - height, height, colour, f"{count} {what}, {begin:.1f} s")
    latency_base = base + 20 + CHART_H / 2
    max_latency_s = max([*slowest.values(), 0.001])
    canvas.text(LEFT - 8, base + 32, f"{max_latency_s * 1000:.0f} ms", anchor="end", size=11)
    canvas.text(LEFT - 8, latency_base, "slowest", anchor="end", size=11)
    for bucket, latency_s in sorted(slowest.items()):
        height = latency_s / max_latency_s * CHART_H / 2
        begin = bucket * bucket_s
        tip = f"slowest {latency_s * 1000:.1f} ms, {begin:.1f} s"
        canvas.box(begin, begin + bucket_s * 0.9, latency_base - height, height, "#2874a6", tip)
    return latency_base


def _draw_axis(canvas: _Canvas, duration_s: float, top: float, bottom: float) -> None:
    step = next((s for s in (1, 2, 5, 10, 30, 60, 300) if duration_s / s <= 20), 600)
    tick_s = 0
    while tick_s <= duration_s:
        canvas.line(tick_s, top, bottom, "#818b9c55")
        canvas.text(canvas.x(tick_s), bottom + 16, f"{tick_s} s", anchor="middle", size=11)
        tick_s += step
