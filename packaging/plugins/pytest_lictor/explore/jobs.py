"""Tells the calls of the test's block from those of background jobs, and notices late calls. Pure.

The relay does not know why an app makes a call, only when. A call in a pause between two blocks comes from a job.
That is evidence and no proof, so what this module finds leads to warnings.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Sequence

from pytest_lictor.explore.baseline import Baseline, Name, names_of, without_success
from pytest_lictor.explore.calls import TEST, CallId, Faults
from pytest_lictor.explore.steps import Outcome, Step, Steps, Trial, Verdict

LISTEN_S = 0.2
"""The pause in the baseline. A slower job cannot meet three short blocks in a row."""
WATCH_S = 1.0
"""How long to wait for a retry after its run."""
_UNEVEN_PAUSES_S = (0.013, 0.071, 0.037, 0.097, 0.005, 0.053, 0.023, 0.083, 0.043, 0.061)
"""They keep the runs from falling into step with a job."""
_RECURRENCES = 2
"""A call that occurs in this many further pauses is a job's, whatever the faults."""
_CONTROL_RUNS_MIN = 3


class Jobs:
    """``runs`` are those of the baseline. Pass each later clean run to `note`."""

    def __init__(
        self, baseline: Baseline, runs: Sequence[Outcome], patience_s: float, now: Callable[[], float]
    ) -> None:
        self.frequent = names_of(call for run in runs for call in run.idle)
        """The calls that jobs made in the baseline's pause."""
        self.late: dict[Name, Faults] = {}
        """The calls that came after the end of a run, with the last faults before them."""
        self.left_to_jobs: dict[Name, Faults] = {}
        """The calls that the block no longer makes, with the faults after which it first lacked them."""
        self._baseline = baseline
        self._patience_s = patience_s
        self._now = now
        self._idle = set(self.frequent)
        """The calls of all pauses."""
        self._of_block = [name for name in baseline.working if name[0].caller != TEST]
        """The calls that each block before the first fault contained."""
        self._lacked: dict[Name, Faults] = {}
        self._watched: set[tuple[CallId, bool]] = set()
        self._unwatched: Faults = ()
        """The last faults that may still lead to a retry."""
        for run in runs:
            self._keep_calls_of(run)

    def _keep_calls_of(self, run: Outcome) -> None:
        made = names_of(run.in_block)
        self._of_block = [name for name in self._of_block if name in made]

    def rule_out_coincidences(self) -> Steps[None]:
        """Before the first fault, make more runs if a frequent job may have made a call in each block."""
        for pause_s in _UNEVEN_PAUSES_S:
            if self.frequent.intersection(self._of_block):
                self._keep_calls_of((yield Step(pause_s=pause_s, must_pass=True)))

    def pause_after(self, trial: Trial) -> float:
        """Return how long to wait for a retry: once for each write that is lost, and once if it is executed."""
        if trial.verdict is not Verdict.PASSED or not trial.outcome.reached_faults:
            return 0.0
        fault = trial.faults[-1]
        failed = trial.outcome.hits[fault]
        alike = [call for call in trial.outcome.calls if names_of([call]) == names_of([failed])]
        if trial.has_repeated_call and not alike[-1].is_affected:
            return 0.0
        key = (fault.call, fault.effect.kind.reaches_upstream)
        if failed.operation.is_read or key in self._watched:
            self._unwatched = trial.faults
            return 0.0
        self._watched.add(key)
        self._unwatched = ()
        return WATCH_S

    def note(self, clean: Outcome, faults: Faults) -> None:
        """Take in a clean run that came after these faults."""
        self._idle |= names_of(clean.idle)
        for name in without_success(self._of_block, clean.in_block):
            self._lacked.setdefault(name, faults)
        for call in clean.idle:
            name = (call.edge, self._baseline.name_of(call))
            matters = name in self._baseline.working or not call.operation.is_read
            is_explored = call.operation.kinds and not self._baseline.is_ignored(call)
            if matters and is_explored and name not in self.frequent:
                self.late.setdefault(name, faults)

    def conclude(self, last: Faults) -> Steps[None]:
        """After the ``last`` faults, decide `late` and `left_to_jobs`."""
        for name in self._of_block:
            if name in self.frequent:  # the job may have met each clean run's block
                self._lacked.setdefault(name, last)
        if self._unwatched:
            self.note((yield Step(pause_s=WATCH_S)), self._unwatched)
        yield from self._drop_recurring_calls()
        yield from self._find_calls_left_to_jobs(name for name in self._lacked if name in self._idle)

    def _drop_recurring_calls(self) -> Steps[None]:
        deadline = self._now() + self._patience_s
        pauses: Counter[Name] = Counter()
        runs = 0
        while self.late and (runs < _CONTROL_RUNS_MIN or self._now() < deadline):
            clean = yield Step(pause_s=WATCH_S)
            runs += 1
            pauses.update(names_of(clean.idle))
            self.late = {name: faults for name, faults in self.late.items() if pauses[name] < _RECURRENCES}

    def _find_calls_left_to_jobs(self, names: Iterable[Name]) -> Steps[None]:
        """The block still makes a call if ten blocks in a row contain it, or most blocks until the time is up."""
        deadline = self._now() + self._patience_s
        enough = len(_UNEVEN_PAUSES_S)
        seen: dict[Name, list[bool]] = {name: [] for name in names}
        runs = 0
        while seen and (runs < enough or self._now() < deadline):
            clean = yield Step(pause_s=_UNEVEN_PAUSES_S[runs % enough])
            runs += 1
            made = names_of(clean.in_block)
            for name, history in seen.items():
                history.append(name in made)
            seen = {name: history for name, history in seen.items() if sum(history[-enough:]) < enough}
        self.left_to_jobs = {name: self._lacked[name] for name, history in seen.items() if 2 * sum(history) < runs}
