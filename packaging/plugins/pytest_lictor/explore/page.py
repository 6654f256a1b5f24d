"""The result of a search, as one HTML file without scripts. Pure."""

from collections import Counter
from collections.abc import Iterator, Sequence
from html import escape

from pytest_lictor.explore import summary
from pytest_lictor.explore.calls import CallId, Edge, Injection, format_faults
from pytest_lictor.explore.gaps import Gap
from pytest_lictor.explore.search import Search
from pytest_lictor.explore.steps import Trial, Verdict

_BOX_HEIGHT = 34
_ROW_HEIGHT = 52
_COLUMN_GAP = 110
_CHAR_WIDTH = 8
_STYLE = """
:root { color-scheme: light dark; --bad: #c62828; --good: #2e7d32; --dim: #667085; --line: #8884 }
@media (prefers-color-scheme: dark) { :root { --bad: #ff8a80; --good: #81c784; --dim: #98a2b3 } }
body { font: 15px/1.5 system-ui, sans-serif; max-width: 64rem; margin: 2rem auto; padding: 0 1rem }
h1 { font-size: 1.5rem } h2 { font-size: 1.15rem; margin-top: 2rem } h3 { font-size: 1rem }
table { border-collapse: collapse; width: 100% }
th, td { text-align: left; vertical-align: top; padding: .35rem 1rem .35rem 0; border-bottom: 1px solid var(--line) }
pre { background: #8881; padding: .75rem; white-space: pre-wrap; overflow-wrap: anywhere }
summary { cursor: pointer; color: var(--dim) }
svg { max-width: 100%; height: auto } rect { fill: Canvas; stroke: var(--dim) }
text { fill: CanvasText; font: 13px monospace; text-anchor: middle; dominant-baseline: central }
path { fill: none; stroke: currentColor; stroke-width: 1.5 } path.bad { stroke-width: 3.5 }
path.dim { stroke-dasharray: 5 4 } .bad { color: var(--bad) } .good { color: var(--good) } .dim { color: var(--dim) }
"""


def page(test: str, search: Search, upstreams: Sequence[Edge], gaps: Sequence[Gap]) -> str:
    """Return the document for the test with this name."""
    headline = escape(summary.headline(search))
    roles = summary.dependencies(search)
    parts = [f'<!doctype html><html lang="en"><meta charset="utf-8"><title>{escape(test)}: {headline}</title>']
    parts += [f'<meta name="viewport" content="width=device-width"><style>{_STYLE}</style>']
    parts += [f'<p class="dim">{escape(test)}</p><h1>{headline}</h1>']
    parts += _graph(search, list(dict.fromkeys([*roles, *upstreams])))
    for failure in search.failures:
        parts += [f'<h3 class="bad">{escape(summary.title(failure))}</h3>']
        parts += [f"<pre>{escape(summary.details(failure, with_logs=False))}</pre>"]
        if failure.outcome.logs:
            parts += [f"<details><summary>Logs</summary><pre>{escape(failure.outcome.logs)}</pre></details>"]
    parts += ["<h2>Calls</h2><table>", *_call_rows(search), "</table><h2>Dependencies</h2><table>"]
    parts += [f"<tr><td>{escape(str(edge))}<td>{escape(role)}" for edge, role in roles.items()]
    parts += ["</table>"]
    for gap in gaps:
        parts += [f"<h2>{escape(gap.title)}</h2><ul>", *(f"<li>{escape(item)}" for item in gap.items), "</ul>"]
    return "\n".join(parts)


def _columns(edges: Sequence[Edge]) -> dict[str, int]:
    """Put each service to the right of its callers, as far as cycles allow."""
    columns = dict.fromkeys((name for edge in edges for name in edge), 0)
    for _ in range(len(columns)):
        for caller, upstream in edges:
            columns[upstream] = max(columns[upstream], columns[caller] + 1)
    used = sorted(set(columns.values()))
    return {name: used.index(column) for name, column in columns.items()}


def _graph(search: Search, edges: Sequence[Edge]) -> Iterator[str]:
    columns = _columns(edges)
    box_width = 24 + _CHAR_WIDTH * max(map(len, columns), default=0)
    rows: Counter[int] = Counter()
    places = {}
    for name, column in columns.items():
        places[name] = (1 + column * (box_width + _COLUMN_GAP), rows[column] * _ROW_HEIGHT + _ROW_HEIGHT // 2)
        rows[column] += 1
    width = len(rows) * (box_width + _COLUMN_GAP)
    height = max(rows.values(), default=0) * _ROW_HEIGHT + 4
    yield f'<svg role="img" aria-label="The calls between services" width="{width}" viewBox="0 0 {width} {height}">'
    for edge in edges:
        left, start = places[edge.caller]
        curve = _arrow(left + box_width, start, *places[edge.upstream])
        yield f'<path class="{_edge_class(search, edge)}" d="{curve}"><title>{escape(str(edge))}</title></path>'
    for name, (x, y) in places.items():
        yield f'<rect x="{x}" y="{y - _BOX_HEIGHT // 2}" width="{box_width}" height="{_BOX_HEIGHT}" rx="6"/>'
        yield f'<text x="{x + box_width // 2}" y="{y}">{escape(name)}</text>'
    yield '</svg><p><b class="bad">Thick:</b> a fault here broke the test, alone or with others.'
    yield '<b class="good">Thin:</b> the test passed. <b class="dim">Dashed:</b> not explored.</p>'


def _arrow(left: int, start: int, right: int, end: int) -> str:
    """Return an SVG path. One that skips a column runs between the rows, so that it touches no other service."""
    bend = _COLUMN_GAP // 2
    path = f"M{left} {start}"
    if right - left != _COLUMN_GAP:
        lane = start + _ROW_HEIGHT // 2
        path += f"C{left + bend} {start} {left + bend} {lane} {left + _COLUMN_GAP} {lane}H{right - _COLUMN_GAP}"
        start = lane
    return f"{path}C{right - bend} {start} {right - bend} {end} {right} {end}m-8 -5l8 5l-8 5"


def _edge_class(search: Search, edge: Edge) -> str:
    if any(fault.call.edge == edge for failure in search.failures for fault in failure.faults):
        return "bad"
    passed = [trial for trial in search.trials if trial.verdict is Verdict.PASSED]
    return "good" if any(trial.faults[-1].call.edge == edge for trial in passed) else "dim"


def _call_rows(search: Search) -> Iterator[str]:
    tried = [trial.faults[-1] for trial in search.trials]
    effects = [effect for effect in search.options.effects if any(fault.effect == effect for fault in tried)]
    yield "<tr><th>Call" + "".join(f"<th>{effect}" for effect in effects)
    calls: dict[CallId, None] = dict.fromkeys([*search.baseline.targets, *(fault.call for fault in tried)])
    for call in calls:
        cells = (_cell(search, Injection(call, effect)) for effect in effects)
        yield f"<tr><td>{escape(str(call))}{''.join(cells)}"


def _cell(search: Search, fault: Injection) -> str:
    """Show the worst result of the runs whose last fault this was."""
    for failure in search.failures:
        if failure.faults[-1] == fault:
            return f'<td class="bad"><b>{failure.verdict}</b>{_after(failure)}'
    verdicts = dict.fromkeys(trial.verdict for trial in search.trials if trial.faults[-1] == fault)
    if list(verdicts) == [Verdict.PASSED]:
        return '<td class="good">passed'
    return f'<td class="dim">{", ".join(verdicts) or "not tried"}'


def _after(failure: Trial) -> str:
    return f" after {escape(format_faults(failure.faults[:-1]))}" if len(failure.faults) > 1 else ""
