"""The loop that a test sees, and its verdict."""

import os
import time
import warnings
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn, override

from pytest_lictor.explore import summary
from pytest_lictor.explore.baseline import Baseline, Calls
from pytest_lictor.explore.calls import TEST, Edge, format_faults
from pytest_lictor.explore.gaps import Gap, Unexplored, background_gaps, gaps_of
from pytest_lictor.explore.page import page
from pytest_lictor.explore.relay import Relay
from pytest_lictor.explore.runs import Run
from pytest_lictor.explore.search import Search
from pytest_lictor.explore.steps import Outcome
from pytest_lictor.verdict import ExplorationFailed, ExplorationWarning, NotTested

PROGRESS_INTERVAL_S = 5.0
_CAUSES_MAX = 3
_USAGE = "Write:\n    for run in mesh.explore():\n        with run:\n            …"


@dataclass(frozen=True)
class Surroundings:
    """What an exploration needs from its mesh."""

    relay: Relay
    logs: Sequence[Path]
    upstreams: Sequence[Edge]
    diagnose: Callable[[Edge], str]
    """Returns why the mesh does not pass on the calls of an edge; empty if it does."""
    show_progress: Callable[[str], None]
    publish: Callable[[str], None]
    """Takes the summary."""


class Exploration(Iterator[Run]):
    """Yields the runs of a search. The end of the loop raises the verdict; if it is not reached, `check` does."""

    def __init__(self, search: Search, mesh: Surroundings, html: Path, *, is_strict: bool) -> None:
        self._search = search
        self._mesh = mesh
        self._html = html
        self._is_strict = is_strict
        self._earlier_calls = mesh.relay.unrecorded_calls()
        self._steps = search.steps()
        self._run: Run | None = None
        self._must_pass = True
        """Whether the exception of that run reaches the test."""
        self._has_ended = False
        self._shown_at = time.monotonic()

    def __enter__(self) -> NoReturn:
        __tracebackhide__ = True
        self._has_ended = True
        raise NotTested(f"mesh.explore() runs a block many times, so it needs a loop. {_USAGE}")

    def __exit__(self, *exception: object) -> None:
        """Python looks for this method before it calls the one above."""

    @override
    def __next__(self) -> Run:
        __tracebackhide__ = True
        if self._has_ended:
            raise StopIteration
        if self._run and self._run.outcome is None:
            self._has_ended = True
            raise NotTested(f"a run was not used. {_USAGE}")
        if self._run and self._run.outcome and self._run.outcome.error and self._must_pass:
            self.check()  # the test has caught the exception of a run that had to pass
            raise StopIteration
        with suppress(StopIteration):
            step = self._steps.send(self._run.outcome) if self._run and self._run.outcome else next(self._steps)
            self._must_pass = step.must_pass
            self._show_progress()
            self._run = Run(self._mesh.relay, step, self._mesh.logs, self._explain)
            return self._run
        self._has_ended = True
        self._judge()
        raise StopIteration

    def _show_progress(self) -> None:
        if time.monotonic() - self._shown_at > PROGRESS_INTERVAL_S:
            self._shown_at = time.monotonic()
            search = self._search
            counts = f"{len(search.trials)} tried, {len(search.failures)} failed, {len(search.remaining)} queued"
            self._mesh.show_progress(f"exploring: {counts}")

    def check(self) -> None:
        """Raise the verdict if the test has left the loop."""
        __tracebackhide__ = True
        if self._has_ended:
            return
        self._has_ended = True
        if self._run is None:
            raise NotTested(f"mesh.explore() made no run. {_USAGE}")
        outcome = self._run.outcome
        if outcome and outcome.error and self._must_pass:
            if self._run.faults and outcome.reached_faults:
                return  # a replay has raised its failure in the test, which expected that
            raise NotTested(f"a run failed without its faults, or before any: {summary.error_of(outcome)}")
        if outcome:
            with suppress(StopIteration):
                self._steps.send(outcome)
        if self._search.trials:
            self._report()
        self._raise_failures()
        last = "; ".join(self._run.faults) or "no faults"
        raise NotTested(
            f"the test left the loop of mesh.explore() before its end, in a run with {last}.\n"
            "To end only one run, write continue instead of return or break."
        )

    def _judge(self) -> None:
        __tracebackhide__ = True
        search = self._search
        if search.has_broken_baseline:
            calls = search.baseline.unanswered
            raise NotTested(
                "these calls fail without any fault, so explore() has tested nothing:\n"
                f"{summary.call_table(calls)}{self._causes(calls)}\n"
                f'If the test expects that, pass ignore=["{next(iter(calls)).edge}"].'
            )
        gaps = self._report()
        self._raise_failures()
        for trial in search.trials:
            if trial.faults in search.unreached and search.must_happen(trial.faults):
                raise NotTested(
                    f"no call got the fault {format_faults(trial.faults)}. The calls of the last attempt:\n"
                    f"{summary.call_table(trial.calls)}\n"
                    "Have the block make the same calls in each run, or exclude this one with ignore=[…]."
                )
        if not search.has_injected:
            raise NotTested(
                f"explore() could not inject any fault, so it has tested nothing:\n{summary.listed(gaps)}"
            )
        if doubts := [gap for gap in gaps if gap.is_doubt]:
            message = f"the exploration is incomplete:\n{summary.listed(doubts)}"
            if self._is_strict:
                raise NotTested(message)
            warnings.warn(message, ExplorationWarning, stacklevel=3)

    def _raise_failures(self) -> None:
        __tracebackhide__ = True
        if failures := self._search.failures:
            raise ExplorationFailed(summary.failures(self._search)) from failures[0].outcome.error

    def _report(self) -> list[Gap]:
        """Publish the summary and the page, and return what was not explored."""
        search = self._search
        if search.options.only:
            return background_gaps(search)
        relay = self._mesh.relay
        unexplored = Unexplored(self._mesh.upstreams, relay.edges, dict(relay.opaque), self._earlier_calls)
        gaps = list(gaps_of(search, unexplored))
        test = os.environ.get("PYTEST_CURRENT_TEST", "").rpartition(" (")[0]
        self._html.parent.mkdir(parents=True, exist_ok=True)
        self._html.write_text(page(test, search, self._mesh.upstreams, gaps), encoding="utf-8", errors="replace")
        self._mesh.publish(f"{summary.summary(search, gaps)}\nReport: {self._html.absolute().as_uri()}")
        return gaps

    def _explain(self, outcome: Outcome) -> str:
        """Describe a run whose exception ends the test."""
        run = Baseline([outcome.calls], self._search.options.ignored)
        causes = "" if outcome.hits else self._causes(run.unanswered)
        return f"Calls:\n{summary.call_table(run.steady)}{causes}"

    def _causes(self, calls: Calls) -> str:
        edges = list(dict.fromkeys(id.edge for id in calls if id.edge.caller != TEST))
        causes = map(self._mesh.diagnose, edges[:_CAUSES_MAX])
        return "".join(f"\n{cause}" for cause in causes if cause)
