"""A difference that a sequence has shown."""

from typing import Any, NamedTuple

from tests.support.consul.differential.steps import SERVICES, Step


class Difference(NamedTuple):
    name: str
    """The kind of step and the place, such as ``chain: .body.Chain.Protocol differs`` or ``txn: 409 -> 200``."""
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
