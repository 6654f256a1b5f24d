"""The result of one check: a line of ``lictor check``."""

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import Final

OK: Final = "ok"
WARNING: Final = "warning"
FAILED: Final = "failed"
SKIPPED: Final = "skipped"
"""The check could not run; the text explains why."""


@dataclass(frozen=True)
class Finding:
    """The result of one check."""

    name: str
    status: str
    text: str
    hint: str = ""
    """How to fix the problem."""


def within_limits(findings: Iterable[Finding], limit: str, hint: str = "") -> Iterator[Finding]:
    """Yield the findings of a check. ``limit`` says what it could not see; if anything, the check has not passed."""
    for finding in findings:
        if limit and finding.status == OK:
            yield Finding(finding.name, SKIPPED, f"unknown: {limit}", hint)
        else:
            yield finding


def pluralize(number: int, singular: str, plural: str = "") -> str:
    """Return ``1 node`` or ``2 nodes``."""
    return f"{number} {singular if number == 1 else plural or singular + 's'}"
