"""What a search asks for, and what it gets back. Pure."""

from collections.abc import Generator, Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from pytest_lictor.explore.baseline import Calls
from pytest_lictor.explore.calls import Faults, Injection, RecordedCall


@dataclass(frozen=True)
class Step:
    """A run to make. It is *clean* if it has no faults."""

    faults: Faults = ()
    pause_s: float = 0.0
    """How long to record calls before the test's block."""
    wait_s: float = 0.0
    """How long to wait after the block for a fault that has not happened yet."""
    must_pass: bool = False
    """Whether its exception ends the test at once."""


@dataclass(frozen=True)
class Outcome:
    """What a run did."""

    calls: Sequence[RecordedCall]
    hits: Mapping[Injection, RecordedCall] = field(default_factory=dict)
    reached_faults: bool = True
    error: BaseException | None = None
    logs: str = ""
    """What the apps logged."""
    idle: Sequence[RecordedCall] = ()
    """The calls that began in the pause before the block."""
    in_block: Sequence[RecordedCall] = ()
    """The calls that began and succeeded while the block ran."""


class Verdict(StrEnum):
    PASSED = "passed"
    FAILED = "failed"
    INTERMITTENT = "failed, but not each time"
    NO_RECOVERY = "did not recover"
    UNREACHED = "not reached"


@dataclass(eq=False)
class Trial:
    """The result for one set of faults."""

    faults: Faults
    verdict: Verdict
    outcome: Outcome
    calls: Calls
    """Those of the outcome."""
    parent: Calls
    """The calls without the last fault."""
    clean_calls: Calls | None = None
    """If the app did not recover, the calls of the last clean run."""

    @property
    def has_repeated_call(self) -> bool:
        """Whether the call of the last fault was made once more than without that fault."""
        failed = self.outcome.hits[self.faults[-1]]

        def count(calls: Calls) -> int:
            return sum(
                (call.edge, call.operation.name) == (failed.edge, failed.operation.name) for call in calls.values()
            )

        calls = list(self.outcome.calls)
        later = calls[calls.index(failed) + 1 :]
        is_sent_again = any((call.edge, call.operation) == (failed.edge, failed.operation) for call in later)
        return is_sent_again and count(self.calls) > count(self.parent)


type Steps[T] = Generator[Step, Outcome, T]
