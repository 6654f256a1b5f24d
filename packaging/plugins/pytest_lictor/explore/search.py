"""Decides which faults to try next. Pure.

The search is breadth first, and adds a fault only to a run that passed. It skips each set of calls that contains a
failing set, so the failures that it finds are minimal.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass, replace
from enum import StrEnum
from typing import TypeVar

from pytest_lictor.explore.calls import CallId, Edge, Faults, Injection, Kind

REPEATS = 2
"""A failure counts if it occurs this many more times, each after a clean run that passed."""
CLEAN_RUNS_MIN = 3
"""An app gets at least this many clean runs to recover, however long they take."""
_FIRST_PAUSE_S = 0.05
_PAUSE_MAX_S = 1.0


@dataclass(frozen=True)
class Step:
    """A run to make. It is *clean* if it has no faults."""

    faults: Faults = ()
    pause_s: float = 0.0
    """How long to wait before it."""
    must_pass: bool = False
    """If it fails, the test is broken without any fault."""


@dataclass(frozen=True)
class Outcome:
    """What a run did."""

    calls: Sequence[CallId]
    reached_faults: bool = True
    error: BaseException | None = None
    logs: str = ""
    """What the apps logged."""


class Verdict(StrEnum):
    PASSED = "passed"
    FAILED = "failed"
    NO_RECOVERY = "did not recover"
    UNCONFIRMED = "did not fail again"
    UNREACHED = "not reached"


@dataclass(frozen=True)
class Trial:
    """The result for one set of faults."""

    faults: Faults
    verdict: Verdict
    outcome: Outcome
    new_calls: Sequence[CallId] = ()
    """The calls that the apps made only because of the last fault."""


T = TypeVar("T")
Steps = Generator[Step, Outcome, T]


def _edges(outcome: Outcome) -> set[Edge]:
    return {call.edge for call in outcome.calls}


class Search:
    """One exploration. Iterate over `steps`, and send it the outcome of each."""

    def __init__(
        self, depth: int, kinds: Sequence[Kind], budget_s: float, recovery_s: float, now: Callable[[], float]
    ) -> None:
        self.depth = depth
        self.kinds = kinds
        self.baseline: Sequence[CallId] = ()
        """The calls of a clean run."""
        self.trials: list[Trial] = []
        self.failures: list[Trial] = []
        self.slow_recoveries: list[Faults] = []
        """The faults after which the first clean run failed, and a later one passed."""
        self._budget_s = budget_s
        self._recovery_s = recovery_s
        self._now = now
        self._queue: deque[tuple[Faults, Outcome]] = deque()
        """Each set to try, with the outcome without its last fault."""
        self._queued: set[frozenset[Injection]] = set()
        self._extended: set[object] = set()
        self._steady_edges: set[Edge] = set()
        """The upstreams that both of the first runs called."""

    @property
    def remaining(self) -> list[Faults]:
        """The sets that are still to try. Those that pass may lead to more."""
        return [faults for faults, parent in self._queue if not self._contains_failure(faults, parent)]

    @property
    def has_injected(self) -> bool:
        """Whether any run got its faults."""
        return any(trial.verdict is not Verdict.UNREACHED for trial in self.trials)

    def steps(self) -> Steps[None]:
        deadline = self._now() + self._budget_s
        first = yield Step(must_pass=True)  # it fills pools and caches, so its calls are not typical
        clean = yield Step(must_pass=True)
        self.baseline = clean.calls
        self._steady_edges = _edges(first) & _edges(clean)
        self._extend((), clean)
        while self._queue and self._now() < deadline:
            faults, parent = self._queue.popleft()
            if self._contains_failure(faults, parent):
                continue
            trial, has_recovered = yield from self._try(faults, parent)
            self.trials.append(trial)
            if trial.verdict in (Verdict.FAILED, Verdict.NO_RECOVERY):
                self.failures.append(trial)
            if not has_recovered:
                return
            if trial.verdict is Verdict.PASSED:
                self._extend(faults, trial.outcome)

    def _try(self, faults: Faults, parent: Outcome) -> Steps[tuple[Trial, bool]]:
        """Return the result, and whether the apps have recovered."""
        for attempt in range(1 + REPEATS):
            outcome = yield Step(faults)
            clean = yield from self._recover(faults if outcome.reached_faults else ())
            if clean.error:
                return Trial(faults, Verdict.NO_RECOVERY, outcome if outcome.error else clean), False
            if not outcome.reached_faults:
                return Trial(faults, Verdict.UNCONFIRMED if attempt else Verdict.UNREACHED, outcome), True
            if not outcome.error:
                new_calls = [call for call in outcome.calls if call not in parent.calls]
                return Trial(faults, Verdict.UNCONFIRMED if attempt else Verdict.PASSED, outcome, new_calls), True
        return Trial(faults, Verdict.FAILED, outcome), True

    def _recover(self, faults: Faults) -> Steps[Outcome]:
        """Make clean runs until one passes or the time is up, and return the last."""
        deadline = self._now() + self._recovery_s
        outcome = self._check_clean(faults, (yield Step()))
        count = 1
        pause_s = _FIRST_PAUSE_S
        while outcome.error and (count < CLEAN_RUNS_MIN or self._now() < deadline):
            outcome = self._check_clean(faults, (yield Step(pause_s=pause_s)))
            count += 1
            pause_s = min(2 * pause_s, _PAUSE_MAX_S)
        if faults and count > 1 and not outcome.error and faults not in self.slow_recoveries:
            self.slow_recoveries.append(faults)
        return outcome

    def _check_clean(self, faults: Faults, outcome: Outcome) -> Outcome:
        """Fail a clean run that no longer calls an upstream. A test that accepts errors would not notice that."""
        missing = {fault.call.edge for fault in faults} & (self._steady_edges - _edges(outcome))
        if missing and not outcome.error:
            return replace(outcome, error=AssertionError(f"clean runs no longer make the calls {min(missing)}"))
        return outcome

    def _extend(self, faults: Faults, outcome: Outcome) -> None:
        """Queue the sets with one more fault, unless other faults of these calls had the same effect."""
        effects = frozenset((one.call, one.kind is Kind.LOST_REPLY and not one.call.is_read) for one in faults)
        reaction = (effects, frozenset(outcome.calls))
        if len(faults) == self.depth or reaction in self._extended:
            return
        self._extended.add(reaction)
        for call in self._later_calls(faults, outcome.calls):
            for kind in self.kinds:
                extended = (*faults, Injection(call, kind))
                if kind in call.kinds and frozenset(extended) not in self._queued:
                    self._queued.add(frozenset(extended))
                    self._queue.append((extended, outcome))

    def _later_calls(self, faults: Faults, calls: Sequence[CallId]) -> Iterator[CallId]:
        """Yield the calls after the last fault, in this run or in the baseline: concurrent calls change places."""
        faulted = [fault.call for fault in faults]
        later = set(calls[max(map(calls.index, faulted), default=-1) + 1 :])
        if faulted and faulted[-1] in self.baseline:
            later.update(self.baseline[self.baseline.index(faulted[-1]) :])
        return (call for call in calls if call in later and call not in faulted)

    def _contains_failure(self, faults: Faults, parent: Outcome) -> bool:
        calls = {fault.call for fault in faults} | {self._without_retries(faults, parent)}
        return any(calls.issuperset(fault.call for fault in failure.faults) for failure in self.failures)

    def _without_retries(self, faults: Faults, parent: Outcome) -> CallId:
        """Return the last fault's call as a clean run numbers it. Retrying an earlier call raises its number."""
        last = faults[-1].call
        if all(fault.call.edge != last.edge for fault in faults[:-1]):
            return last
        alike = [call for call in parent.calls if (call.edge, call.operation) == (last.edge, last.operation)]
        retries = sum(call not in self.baseline for call in alike)
        return replace(last, number=last.number - retries)
