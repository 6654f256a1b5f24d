"""What is checked after each test, however it ended: a test passes only if it has tested what it says."""

from collections.abc import Callable

from pytest_lictor.program import MeshError


class ExplorationFailed(AssertionError):
    """Faults have broken the application. The message is the whole report."""


class NotTested(MeshError):
    """The test has not shown what it set out to. The message is the whole report."""


class ExplorationWarning(UserWarning):
    """An exploration has found no failure, but has left something out."""


class Checks:
    """The open checks of one mesh. Each raises one of the two exceptions above, or returns."""

    def __init__(self) -> None:
        self._checks: list[Callable[[], None]] = []

    def add(self, check: Callable[[], None]) -> None:
        self._checks.append(check)

    def run(self) -> list[ExplorationFailed | NotTested]:
        """Run each check once, and return what they raised."""
        problems: list[ExplorationFailed | NotTested] = []
        while self._checks:
            try:
                self._checks.pop(0)()
            except (ExplorationFailed, NotTested) as problem:
                problems.append(problem)
        return problems
