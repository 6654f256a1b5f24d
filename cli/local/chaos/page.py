"""The HTML report of a chaos run: one file, with the web UI's stylesheet."""

from collections.abc import Sequence
from html import escape

from cli.local.chaos.call_report import CallRow, call_rows, call_totals
from cli.local.chaos.history import History
from node.api.http.ui.files import ASSETS

_LAYOUT = """
body { display: block; }
main { max-width: 80rem; margin: auto; }
section { padding: 1rem 1.25rem; border: 1px solid var(--line); border-radius: var(--round); overflow-x: auto;
  background: var(--surface); }
section h2 { margin-bottom: 0.5rem; }
section svg { width: 100%; min-width: 50rem; height: auto; }
section table { width: 100%; border-collapse: collapse; table-layout: auto; }
section :is(th, td) { padding: 0.4rem 0.75rem; border-top: 1px solid var(--line); text-align: start; }
"""


def page(history: History, slow_s: float, svg: str, servers: Sequence[str], failures: Sequence[str]) -> str:
    """Return the document. ``servers`` is the report on the servers, and ``failures`` says why the run failed."""
    verdict = '<span class="badge bad">Failed</span>' if failures else '<span class="badge good">Passed</span>'
    parts = [f"<h1>Chaos run, seed {history.seed} {verdict}</h1>"]
    parts += [f'<p class="bad-text">{escape(text)}</p>' for text in failures]
    if not failures and any(call.error for call in history.calls):
        parts.append("<p>Failed calls alone do not fail a run. To limit them, set <code>-max-failed</code>.</p>")
    if history.calls:
        parts.append(_section(call_totals(history, slow_s), _table(call_rows(history, slow_s))))
    parts.append(_section("Timeline", svg))
    parts.append(_section("Lictor's servers", "<pre>" + escape("\n".join(servers)) + "</pre>"))
    style = (ASSETS / "style.css").read_text(encoding="utf-8") + _LAYOUT
    return (
        '<!doctype html>\n<html lang="en"><meta charset="utf-8"><title>Lictor chaos run</title>\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        f'<style>{style}</style>\n<main class="view">{"".join(parts)}</main></html>\n'
    )


def _section(title: str, html: str) -> str:
    return f"<section><h2>{escape(title)}</h2>{html}</section>\n"


def _table(rows: Sequence[CallRow]) -> str:
    head = "".join(f"<th>{title}</th>" for title in ("Time", "Fault", "Calls", "Failed", "Slow", "Errors"))
    return f"<table><thead><tr>{head}</tr></thead><tbody>{''.join(map(_row, rows))}</tbody></table>"


def _row(row: CallRow) -> str:
    return (
        f"<tr><td>{row.begin_s:.1f}&nbsp;s</td><td>{escape(row.fault)}</td><td>{row.calls}</td>"
        f'<td class="{"bad-text" if row.failed else "faint"}">{row.failed}</td>'
        f'<td class="{"warn-text" if row.slow else "faint"}">{row.slow}</td>'
        f"<td>{'<br>'.join(map(escape, row.errors))}</td></tr>\n"
    )
