"""The sections that are added to the report of a failed test."""

import re
import subprocess
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field
from typing import Any

from pytest_lictor.program import MeshError, Program

APP_LOG_LINES = 20
NODE_LOG_LINES = 4
_COLOUR = re.compile(r"\x1b\[[0-9;]*m")

Section = tuple[str, str]
"""A title and a text."""


@dataclass
class Snapshot:
    """The mesh at one moment."""

    app_logs: list[Section] = field(default_factory=list)
    state: list[Section] = field(default_factory=list)


def take_snapshot(program: Program, isolated_nodes: Collection[str]) -> Snapshot:
    """Read the logs, and ask the nodes that are not partitioned."""
    snapshot = Snapshot()
    try:
        rows = program.status()
        snapshot.app_logs += _logs(program, [row for row in rows if "raft" not in row], APP_LOG_LINES)
        snapshot.state += _state(program, rows, isolated_nodes)
    except (MeshError, OSError, subprocess.SubprocessError) as error:
        snapshot.state.append(("the mesh's report is incomplete", str(error)))
    return snapshot


def last_lines(text: str, count: int) -> str:
    """Return the end of a log, without colours."""
    return _COLOUR.sub("", "\n".join(text.splitlines()[-count:]))


def _state(program: Program, rows: list[dict[str, Any]], isolated_nodes: Collection[str]) -> Iterator[Section]:
    status = program.run("cluster", "status", check=False)
    yield "lictor cluster status", status.stdout.strip()
    nodes = [row for row in rows if "raft" in row]
    running = [row["name"] for row in nodes if row["name"] not in isolated_nodes and row["state"] == "running"]
    for pair in _pairs(rows) if running else ():
        why = program.run("why", *pair, node=running[-1], check=False)
        yield f"lictor why {' '.join(pair)}", (why.stdout + why.stderr).strip()
    yield from _logs(program, nodes, NODE_LOG_LINES)


def _logs(program: Program, rows: list[dict[str, Any]], count: int) -> Iterator[Section]:
    for row in reversed(rows):
        file = program.directory / "logs" / f"{row['name']}.log"
        if file.exists():
            yield f"end of {file}", last_lines(file.read_text(errors="replace"), count)


def _pairs(rows: list[dict[str, Any]]) -> list[tuple[str, str]]:
    return sorted({(row["service"], upstream) for row in rows for upstream in row.get("upstreams", ())})
