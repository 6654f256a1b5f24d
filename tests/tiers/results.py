"""What the parts of the full run have reported so far."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

PART_S_MAX = 600


class Result(NamedTuple):
    """The last run of a part."""

    revision: str
    """The commit, and a digest of uncommitted changes if there were any."""
    outcome: str
    """``passed``, ``failed``, or ``stopped`` if it has not ended."""
    seconds: float
    """Including the earlier runs that it resumed."""


def read(path: Path) -> dict[str, Result]:
    rows = json.loads(path.read_text()) if path.exists() else {}
    return {name: Result(*row) for name, row in rows.items()}


def record(path: Path, name: str, result: Result) -> None:
    partial = path.with_suffix(".partial")
    partial.write_text(json.dumps(read(path) | {name: result}))
    partial.replace(path)


def can_resume(result: Result | None, revision: str) -> bool:
    """Return whether the files that passed in this run still count."""
    return result is not None and result.revision == revision and result.outcome != "passed"


def has_passed(result: Result | None, revision: str | None = None) -> bool:
    """Return whether a part has passed, at this revision if one is given."""
    return result is not None and result.outcome == "passed" and revision in (None, result.revision)


def table(names: Iterable[str], results: Mapping[str, Result], revision: str) -> str:
    rows = [("PART", "COMMIT", "RESULT", "TIME", "")]
    for name in names:
        result = results.get(name)
        if result is None:
            rows.append((name, "-", "not run", "-", ""))
            continue
        minutes, seconds = divmod(round(result.seconds), 60)
        rows.append((name, result.revision, result.outcome, f"{minutes}:{seconds:02}", _remarks(result, revision)))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return "\n".join("  ".join(map(str.ljust, row, widths)).rstrip() for row in rows)


def _remarks(result: Result, revision: str) -> str:
    remarks = []
    if result.revision != revision:
        remarks.append("ran before the last change")
    if result.seconds > PART_S_MAX:
        remarks.append("over ten minutes: divide it")
    return "; ".join(remarks)
