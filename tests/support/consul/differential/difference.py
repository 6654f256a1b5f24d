"""A difference that a sequence has shown, and the form of a row that declares one as deliberate."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import Any, NamedTuple

from tests.support.consul.differential.steps import SERVICES, Step


class Difference(NamedTuple):
    name: str
    """The kind of step and the place, such as ``chain: .body.Chain.Protocol differs`` or ``txn: refused -> 200``."""
    expected: Any
    actual: Any
    steps: tuple[Step, ...]
    """What has led to it since the products were erased."""

    @property
    def summary(self) -> str:
        """What its repetitions have in common."""
        if "->" not in self.name or not isinstance(self.actual, str):
            return self.name
        error = max(self.expected, self.actual).rpartition("'What'")[2]
        words = [word for word in error.split() if word.isalpha() and word.lower() not in SERVICES]
        return f"{self.name} ({' '.join(words[:6])})"

    def __str__(self) -> str:
        steps = [f"    {step}" for step in self.steps]
        return "\n".join((self.summary, *steps, f"  expected: {self.expected}", f"  actual:   {self.actual}"))


class Deliberate(NamedTuple):
    text: str
    """What Lictor does, as Markdown for the manual."""
    reason: str
    pattern: str = ""
    """Is searched for in ``NAME | EXPECTED | ACTUAL``. Empty if no sequence shows the difference."""
    when: Callable[[Difference], object] | None = None
    """A further condition."""
    is_cosmetic: bool = False
    """Whether later steps are unaffected, so that the products need not be erased."""

    def covers(self, difference: Difference) -> bool:
        line = f"{difference.name} | {difference.expected} | {difference.actual}"
        if not (self.pattern and re.search(self.pattern, line, re.DOTALL)):
            return False
        return self.when is None or bool(self.when(difference))
