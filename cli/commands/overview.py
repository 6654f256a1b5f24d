"""The mesh summary that ``lictor status`` prints below the leader: counts, then problems, worst first."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from cli.client import Api
from cli.errors import CliError
from cli.output import one_line

SHOWN_MAX = 8
COLOURS = ("red", "red", "yellow", "yellow")
"""Indexed by a problem's severity level."""


def shown(api: Api) -> Iterator[tuple[str, str]]:
    """Yield (line, colour) pairs, or the reason why the status is unavailable."""
    try:
        found: dict[str, Any] = api.get("/v1/mesh/status", {"fresh": ""}).json()
    except CliError as error:
        yield f"Cannot get the status of services and calls: {error}", "yellow"
        return
    yield ", ".join(_counts(found)), ""
    yield from problem_lines(found["Troubles"]) if found["Troubles"] else [("All is well.", "green")]


def problem_lines(rows: Sequence[dict[str, Any]]) -> Iterator[tuple[str, str]]:
    """Yield (line, colour) pairs for each problem and its fix."""
    for one in rows[:SHOWN_MAX]:
        yield f"- {one_line(one['Text'])}", COLOURS[min(one["Level"], len(COLOURS) - 1)]
        if one["Remedy"]:
            yield f"  To fix it: {one_line(one['Remedy'])}", ""
    if len(rows) > SHOWN_MAX:
        yield f"… and {len(rows) - SHOWN_MAX} more: lictor ui", ""


def _counts(found: dict[str, Any]) -> Iterator[str]:
    for key, one in (
        ("Servers", "server"),
        ("Agents", "client agent"),
        ("Services", "service"),
        ("Sidecars", "sidecar"),
    ):
        yield f"{found[key]} {one}{'' if found[key] == 1 else 's'}"
    if external := found.get("ExternalNodes", 0):  # agents of older releases do not count them
        yield f"{external} external node{'' if external == 1 else 's'}"
