"""The line that a sidecar or gateway prints when it is ready. Scripts wait for it, so its marker never changes."""

from __future__ import annotations

READY = "is ready"
DETAIL = "  "
"""Begins the lines after it that list identity and ports."""


def introduction(output: str) -> list[str]:
    """Return the ready line in a process's output with its details; nothing while it is not ready."""
    lines = output.splitlines()
    first = next((number for number, line in enumerate(lines) if READY in line), None)
    return [] if first is None else [lines[first], *(line for line in lines[first:] if line.startswith(DETAIL))]
