"""The mesh summary that ``lictor status`` prints below the leader: counts, then problems, worst first."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from cli.client import Api
from cli.errors import CliError
from cli.output import one_line

PROBLEMS_MAX = 8
INFO = 3
"""The severity level of warnings."""
COLOURS = ("red", "red", "yellow", "yellow")
"""Indexed by a problem's severity level."""


def mesh_status(api: Api, *, objects: bool = False) -> dict[str, Any]:
    """Return the response of ``/v1/mesh/status``, or only ``Error`` if it is unavailable."""
    try:
        return dict(api.get("/v1/mesh/status", {"fresh": ""} | ({"objects": ""} if objects else {})).json())
    except CliError as error:
        return {"Error": str(error), "Healthy": False}


def is_healthy(found: dict[str, Any]) -> bool:
    """Whether nothing is failing or unknown. Agents of older releases list only problems."""
    return bool(
        found["Healthy"] if "Healthy" in found else all(problem["Level"] >= INFO for problem in found["Troubles"])
    )


def status_lines(found: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield (line, colour) pairs for the result of `mesh_status`."""
    if "Error" in found:
        yield f"Cannot get the status of services and calls: {found['Error']}", "yellow"
        return
    yield ", ".join(_counts(found)), ""
    yield from problem_lines(found["Troubles"])
    if found.get("Unverified"):
        yield f"The mesh is not verified: {found['Unverified']}.", "yellow"
    elif not found["Troubles"]:
        yield (
            ("All is well.", "green")
            if is_healthy(found)
            else ("Some objects are not verified: lictor status -all", "yellow")
        )
    for text in found.get("Notes", ()):
        yield f"Note: {one_line(text)}", ""


def problem_lines(rows: Sequence[dict[str, Any]]) -> Iterator[tuple[str, str]]:
    """Yield (line, colour) pairs for each problem and its fix."""
    for row in rows[:PROBLEMS_MAX]:
        yield f"- {one_line(row['Text'])}", COLOURS[min(row["Level"], len(COLOURS) - 1)]
        if row["Remedy"]:
            yield f"  To fix it: {one_line(row['Remedy'])}", ""
    if len(rows) > PROBLEMS_MAX:
        yield f"… and {len(rows) - PROBLEMS_MAX} more: lictor ui", ""


def _counts(found: dict[str, Any]) -> Iterator[str]:
    for key, item in (
        ("Servers", "server"),
        ("Agents", "client agent"),
        ("Services", "service"),
        ("Sidecars", "sidecar"),
    ):
        yield f"{found[key]} {item}{'' if found[key] == 1 else 's'}"
    if external := found.get("ExternalNodes", 0):  # agents of older releases do not count them
        yield f"{external} external node{'' if external == 1 else 's'}"
