"""Decides which faults to try next. Pure.

The search is breadth first, and adds a fault only to a run that passed. It skips each set of calls that contains a
failing set, so the failures that it finds are minimal.

If several faults of a call result in the same calls, only the first is extended. A lost or cut reply of a write is
extended separately, because the upstream has executed the write.
"""

from collections import deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from pytest_lictor.explore.baseline import Baseline, Calls, Name, names_of, without_success
from pytest_lictor.explore.calls import CallId, Faults, Injection, RecordedCall, Selection
from pytest_lictor.explore.effects import Effect, Kind
from pytest_lictor.explore.jobs import LISTEN_S, Jobs
from pytest_lictor.explore.steps import Outcome, Step, Steps, Trial, Verdict

BASELINE_RUNS = 3
REPEATS = 2
"""A failure is repeated this often, to tell whether it depends on timing. The test fails either way."""
CLEAN_RUNS_MIN = 3
"""An app gets at least this many clean runs to recover, however long they take."""
FINAL_CLEAN_RUNS = 10
"""After a failed clean run, this many in a row must work at the end. A pool's broken connection fails only some."""
_FIRST_PAUSE_S = 0.05
_PAUSE_MAX_S = 1.0
_LATE_CALL_WAIT_S = 1.0


@dataclass(frozen=True)
class Options:
    effects: Mapping[Effect, bool]
    """The faults to try, and whether the test named each one itself."""
    depth: int = 1
    budget_s: float = 120
    recovery_s: float = 10
    ignored: Sequence[Selection] = ()
    only: Faults = ()
    """The faults to replay, instead of searching."""
    is_degraded: bool = False
    """Whether the test has injected other faults before, so that calls may fail in clean runs."""


def _calls_of(faults: Faults) -> frozenset[CallId]:
    return frozenset(fault.call for fault in faults)


class Search:
    """One exploration. Iterate over `steps`, and send it the outcome of each."""

    def __init__(self, options: Options, now: Callable[[], float]) -> None:
        self.options = options
        self.baseline = Baseline([()])
        self.jobs = Jobs(self.baseline, [], options.recovery_s, now)
        self.trials: list[Trial] = []
        self.ceased: dict[Name, Faults] = {}
        """The calls of only some runs that did not succeed again after these faults."""
        self.slow_recoveries: list[Faults] = []
        """The faults after which a clean run failed because of its calls, and a later one passed."""
        self.aftereffects: list[Faults] = []
        """The same, but the calls of the run that failed had all succeeded."""
        self._first_suspect: Trial | None = None
        """The first trial after which a clean run failed."""
        self._now = now
        self._queue: deque[tuple[Faults, Calls]] = deque()
        """Each set to try, with the calls without its last fault."""
        self._queued: set[frozenset[Injection]] = set()
        self._extended: set[object] = set()
        self._abandoned: set[frozenset[CallId]] = set()
        """The calls of the sets that failed or did not occur, by the names that they were queued with."""

    @property
    def failures(self) -> list[Trial]:
        return [trial for trial in self.trials if trial.verdict not in (Verdict.PASSED, Verdict.UNREACHED)]

    @property
    def unreached(self) -> list[Faults]:
        return [trial.faults for trial in self.trials if trial.verdict is Verdict.UNREACHED]

    @property
    def remaining(self) -> list[Faults]:
        """The sets that are still to try. Those that pass may lead to more."""
        failures = self.failures
        return [faults for faults, parent in self._queue if not self._is_settled(faults, parent, failures)]

    @property
    def has_injected(self) -> bool:
        """Whether any run got its faults."""
        return len(self.unreached) < len(self.trials)

    @property
    def has_broken_baseline(self) -> bool:
        return bool(self.baseline.unanswered) and not self.options.is_degraded

    def must_happen(self, faults: Faults) -> bool:
        """Whether the clean runs promise these faults their call, and a reply to lose. A body may be empty."""
        if self.options.only:
            return True
        call = self.baseline.steady.get(faults[0].call)
        kind = faults[0].effect.kind
        if call is None or len(faults) > 1 or kind is Kind.CUT_REPLY:
            return False
        return call.has_reply or kind is not Kind.LOST_REPLY

    def steps(self) -> Steps[None]:
        deadline = self._now() + self.options.budget_s
        runs = []
        for number in range(1, BASELINE_RUNS + 1):
            outcome = yield Step(pause_s=LISTEN_S if number == BASELINE_RUNS else 0.0, must_pass=True)
            runs.append(outcome)
        self.baseline = Baseline([run.calls for run in runs], self.options.ignored)
        if self.has_broken_baseline:
            return
        self.jobs = Jobs(self.baseline, runs, self.options.recovery_s, self._now)
        yield from self.jobs.rule_out_coincidences()
        if self.options.only:
            yield from self._try(self.options.only, self.baseline.steady)
        else:
            yield from self._search(deadline)
        if self.trials and not self.failures:
            yield from self.jobs.conclude(self.trials[-1].faults)
        if self._first_suspect and not self.failures:
            yield from self._confirm_recovery(self._first_suspect)

    def _search(self, deadline: float) -> Steps[None]:
        self._extend((), self.baseline.targets, list(self.baseline.targets))
        while self._queue and self._now() < deadline:
            faults, parent = self._queue.popleft()
            if self._is_settled(faults, parent, self.failures):
                continue
            trial = yield from self._try(faults, parent)
            if trial.verdict is Verdict.NO_RECOVERY:
                return
            if trial.verdict is Verdict.PASSED:
                self._extend(trial.faults, trial.calls, self._later_calls(trial))
            elif trial.verdict is not Verdict.UNREACHED or len(trial.outcome.hits) < len(faults):
                self._abandoned.add(_calls_of(faults))

    def _attempts(self, faults: Faults) -> Iterator[Step]:
        """Yield runs for as long as the faults do not happen. A job may call late, and a value may be a timestamp."""
        step = Step(faults, must_pass=bool(self.options.only))
        yield from (step, step, replace(step, wait_s=_LATE_CALL_WAIT_S))
        masked = tuple(replace(fault, call=fault.call.masked or fault.call) for fault in faults)
        if masked != faults:
            yield replace(step, faults=masked)
        if self.must_happen(faults):
            yield replace(step, wait_s=self.options.recovery_s)

    def _try(self, faults: Faults, parent: Calls) -> Steps[Trial]:
        """Add a trial as soon as it has a result, so that a test that leaves the loop cannot lose a failure."""
        for step in self._attempts(faults):
            outcome = yield step
            trial = Trial(step.faults, Verdict.PASSED, outcome, self.baseline.identify(outcome.calls), parent)
            if outcome.error or outcome.reached_faults:
                break
            if outcome.hits and not (yield from self._recover(trial)):
                self.trials.append(trial)
                return trial
        else:
            self.trials.append(replace(trial, faults=faults, verdict=Verdict.UNREACHED))
            return self.trials[-1]
        if outcome.error:
            trial.verdict = Verdict.FAILED
        self.trials.append(trial)
        has_recovered = yield from self._recover(trial)
        for _ in range(REPEATS):
            if not has_recovered or trial.verdict is not Verdict.FAILED:
                break
            if not (yield step).error:
                trial.verdict = Verdict.INTERMITTENT
            has_recovered = yield from self._recover(trial)
        return trial

    def _recover(self, trial: Trial) -> Steps[bool]:
        """Return whether clean runs pass again, and the baseline's calls succeed, before the time is up."""
        deadline = self._now() + self.options.recovery_s
        calls: list[RecordedCall] = []
        failed_runs: list[Outcome] = []
        faulted = names_of(trial.outcome.hits.values())
        occasional = [name for name in self.baseline.occasional if name in faulted and name not in self.ceased]
        count = 0
        pause_s = self.jobs.pause_after(trial)
        while count < CLEAN_RUNS_MIN or self._now() < deadline:
            clean = yield Step(pause_s=pause_s)
            self.jobs.note(clean, trial.faults)
            calls += clean.calls
            missing = self.baseline.not_working(calls)
            awaited = without_success(occasional, calls)
            if self._has_failed(clean):
                failed_runs.append(clean)
            if not clean.error and not missing and not awaited:
                break
            pause_s = min(2 * pause_s if count else _FIRST_PAUSE_S, _PAUSE_MAX_S)
            count += 1
        missing += [name for name in awaited if name in self.jobs.frequent]
        if clean.error or missing:
            self._blame(trial, clean, missing)
            return False
        self.ceased |= dict.fromkeys(awaited, trial.faults)
        self._note_failed_clean_runs(trial, failed_runs)
        return True

    def _blame(self, trial: Trial, clean: Outcome, missing: Sequence[Name]) -> None:
        """Record that the app has not recovered. ``clean`` is the last run, and ``missing`` what it lacked."""
        trial.verdict = Verdict.NO_RECOVERY
        trial.clean_calls = self.baseline.identify(clean.calls)
        if trial.outcome.error:
            return
        error = clean.error
        if error is None:
            edge, name = missing[0]
            error = AssertionError(f"this call no longer succeeds in clean runs: {edge}, {name}")
        trial.outcome = replace(trial.outcome, error=error)

    def _has_failed(self, clean: Outcome) -> bool:
        return bool(clean.error or self.baseline.failing(clean.calls))

    def _confirm_recovery(self, trial: Trial) -> Steps[None]:
        deadline = self._now() + self.options.recovery_s
        in_a_row = 0
        while in_a_row < FINAL_CLEAN_RUNS:
            clean = yield Step()
            in_a_row = 0 if self._has_failed(clean) else in_a_row + 1
            if not in_a_row and self._now() >= deadline:
                self._blame(trial, clean, self.baseline.failing(clean.calls))
                return

    def _note_failed_clean_runs(self, trial: Trial, runs: Sequence[Outcome]) -> None:
        if not runs or trial.verdict is not Verdict.PASSED:
            return
        if trial in self.trials:
            self._first_suspect = self._first_suspect or trial
        if all(self.baseline.not_working(run.calls) for run in runs):
            self.slow_recoveries.append(trial.faults)
        else:
            self.aftereffects.append(trial.faults)

    def _extend(self, faults: Faults, calls: Calls, targets: Sequence[CallId]) -> None:
        """Queue the sets with one more fault, unless other faults of these calls had the same effect."""
        writes = {id for id, call in calls.items() if not call.operation.is_read}
        effects = frozenset((one.call, one.effect.kind.reaches_upstream and one.call in writes) for one in faults)
        reaction = (effects, frozenset(calls), frozenset(targets))
        if len(faults) == self.options.depth or reaction in self._extended:
            return
        self._extended.add(reaction)
        for id in sorted(
            targets, key=lambda id: id.number
        ):  # repetitions last, so that they cannot use up the budget
            for effect in self.options.effects:
                extended = (*faults, Injection(id, effect))
                if calls[id].could_have_had(effect) and frozenset(extended) not in self._queued:
                    self._queued.add(frozenset(extended))
                    self._queue.append((extended, calls))

    def _later_calls(self, trial: Trial) -> list[CallId]:
        """Return the calls after the last fault, in this run or in the baseline: concurrent calls change places."""
        hits = trial.outcome.hits.values()
        calls = list(trial.calls)
        last = max((index for index, id in enumerate(calls) if trial.calls[id] in hits), default=-1)
        later = set(calls[last + 1 :])
        steady = list(self.baseline.steady)
        if trial.faults[-1].call in steady:
            later.update(steady[steady.index(trial.faults[-1].call) :])
        return [
            id for id in calls if id in later and not trial.calls[id].effect and id not in self.baseline.unanswered
        ]

    def _is_settled(self, faults: Faults, parent: Calls, failures: Sequence[Trial]) -> bool:
        """Whether these calls contain a set that failed, or could not be reached with other faults."""
        last = faults[-1].call
        if _calls_of(faults) in self._abandoned or (last.edge, (last.masked or last).operation) in self.ceased:
            return True
        calls = _calls_of(faults) | {self._without_retries(faults, parent)}
        return any(calls >= _calls_of(failure.faults) for failure in failures)

    def _without_retries(self, faults: Faults, parent: Calls) -> CallId:
        """Return the last fault's call as a clean run numbers it. Retrying an earlier call raises its number."""
        last = faults[-1].call
        if all(fault.call.edge != last.edge for fault in faults[:-1]):
            return last
        alike = [call for call in parent if (call.edge, call.operation) == (last.edge, last.operation)]
        retries = sum(call not in self.baseline.steady for call in alike)
        return replace(last, number=last.number - retries)
