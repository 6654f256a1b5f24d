"""The pages of ``docs/reference/`` that are generated from declarations: ``commands.md`` and ``metrics.md``.

``python -m cli.reference`` writes them anew; a test fails while they differ from the declarations.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

from cli.client import QUERY_FLAGS
from cli.connection import VARIABLES
from cli.flags import Command, Flag, synopsis
from cli.main import FAMILIES, load

DOCS = Path(__file__).parents[1] / "docs" / "reference"
_HEAD = """\
# Commands

Generated from the commands' declarations by `python -m cli.reference`; `lictor COMMAND -help` prints the same.

Flags are typed `-name VALUE`, `-name=VALUE` or `--name VALUE`, anywhere on the line; `--` ends them. A flag without
VALUE is a switch: `-name` or `-name=false`. Durations are written `500ms`, `10s`, `1m30s`.

[Troubleshooting](../tasks/troubleshooting.md#a-command-fails) lists the exit codes.
"""

_ASKING = """
## Flags for asking an agent

Where a flag is not typed, its environment variable counts. Each variable is read as `LICTOR_…`, then as `CONSUL_…`.
An address without a port means 8500, or 8501 for HTTPS; a URL without a port means 80 or 443, as in a browser.
The last two flags are for commands that read.
"""


def commands_page() -> str:
    """Return the text of the page."""
    variables = "\n" + "\n".join(f"- `LICTOR_{n}`: {t}." for n, t in VARIABLES.items())
    parts = [_HEAD + _ASKING, _agent_table(), variables]
    for word, (_, summary) in FAMILIES.items():
        commands = load(word)
        below = any(name != word for name in commands)
        if below:
            parts.append(f"\n## lictor {word}\n\n{summary}.")
        parts += [_section(name, command, "###" if below else "##") for name, command in commands.items()]
    return "\n".join(parts) + "\n"


def _section(name: str, command: Command, heading: str) -> str:
    lines = [f"\n{heading} lictor {name}\n", f"{_escaped(command.summary)}.\n", f"    {synopsis(command, name)}"]
    if command.example:
        lines.append(f"    lictor {name} {command.example}")
    if command.details:
        lines += ["", *(_escaped(line.strip()) for line in command.details.strip("\n").split("\n"))]
    own = [flag for flag in command.flags if not flag.group]
    if own:
        lines += ["", "| flag | meaning |", "|---|---|", *(f"| {_typed(flag)} | {_meaning(flag)} |" for flag in own)]
    if len(own) < len(command.flags):
        lines += ["", "It also takes the [flags for asking an agent](#flags-for-asking-an-agent)."]
    return "\n".join(lines)


def _agent_table() -> str:
    rows = [
        f"| {_typed(flag)} | {f'`LICTOR_{flag.variable}`' if flag.variable else ''} | {_meaning(flag)} |"
        for flag in QUERY_FLAGS
    ]
    return "\n".join(["| flag | variable | meaning |", "|---|---|---|", *rows])


def _typed(flag: Flag) -> str:
    value = "" if flag.switch else f" {flag.value}"
    return f"`-{flag.name}{value}`".replace("|", "\\|")


def _meaning(flag: Flag) -> str:
    return _escaped(flag.help) + (" (required)" if flag.required else "")


def _escaped(text: str) -> str:
    """Escape what Markdown or a table would take for markup."""
    for mark in ("\\", "|", "<", "*"):
        text = text.replace(mark, f"\\{mark}")
    return text


_METRICS = """\
# Metrics

Generated from the declarations by `python -m cli.reference`.

Every node shows its metrics at `GET /v1/agent/metrics?format=prometheus`; without the parameter they come as the JSON
of Consul's agent. Where Consul's agent has a metric of the same meaning, it is there under that name as well, in
Consul's unit, so that dashboards made for Consul fill. With access control on, the scraper's token needs
`agent:read`.

[examples/monitoring](../../examples/monitoring) has a configuration for Prometheus, alerts, and a Grafana dashboard.

## Nodes

A metric named `…_seconds` of the type histogram has the series `_bucket`, `_sum` and `_count`.
"""
_SIDECARS = """
## Sidecars

A sidecar started with `-admin-port` serves these at `GET /metrics` on that port.
[Monitoring](../concepts/sidecars.md) explains their labels.
"""


def metrics_page() -> str:
    """Return the text of the page on metrics."""
    import node.host_services
    import node.server.node  # noqa: F401 - what a node loads declares its metrics
    from node.http.endpoints.exposition import flat
    from node.http.endpoints.metrics import HELPS
    from node.http.endpoints.table import all_routes
    from proxy.telemetry.metric_names import HELP
    from raftstate.metrics import COUNTERS, TIMINGS, Metric

    all_routes()
    rows = {flat(name): ("gauge", "", help, "") for name, help in HELPS.items() if not name.startswith("consul.")}
    declared: tuple[tuple[str, dict[str, Metric[Any]]], ...] = (("counter", COUNTERS), ("histogram", TIMINGS))
    for kind, metrics in declared:
        for name, metric in metrics.items():
            names = {metric.consul} if isinstance(metric.consul, str) else set(metric.consul.values())
            consul = ", ".join(f"`{flat(one)}`" for one in sorted(names) if one)
            rows[name] = (kind, ", ".join(metric.label_names), metric.help, consul)
    table = ["| metric | type | labels | meaning | in Consul |", "|---|---|---|---|---|"]
    table += [f"| `{name}` | {' | '.join(map(_escaped, row))} |" for name, row in sorted(rows.items())]
    sidecars = [f"| `{name}` | {_escaped(help)} |" for name, help in HELP.items()]
    return "\n".join([_METRICS, *table, _SIDECARS, "| metric | meaning |", "|---|---|", *sidecars]) + "\n"


PAGES = {"commands.md": commands_page, "metrics.md": metrics_page}

if __name__ == "__main__":
    for name, make in PAGES.items():
        (DOCS / name).write_text(make())
