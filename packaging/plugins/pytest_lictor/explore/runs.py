"""The loop that a test sees: each `Run` has some faults, and catches the test's failure."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from pathlib import Path
from types import TracebackType
from typing import Self

import pytest

from pytest_lictor.explore.calls import Faults, Recording
from pytest_lictor.explore.relay import Relay
from pytest_lictor.explore.search import Outcome, Search, Step
from pytest_lictor.program import MeshError
from pytest_lictor.report import last_lines

PROGRESS_INTERVAL_S = 5.0
_LOG_LINES = 10


class Run:
    """One execution of the test's ``with run:`` block."""

    def __init__(self, relay: Relay, step: Step, logs: Sequence[Path]) -> None:
        self.faults = [str(fault) for fault in step.faults]
        """Such as ``["shop -> db, COMMIT #1: lost reply"]``; empty in a clean run."""
        self._relay = relay
        self._step = step
        self._log_offsets = {file: file.stat().st_size for file in logs}
        self._recording: Recording | None = None
        self._outcome: Outcome | None = None

    def __repr__(self) -> str:
        return f"<Run: {'; '.join(self.faults) or 'clean'}>"

    def __enter__(self) -> Self:
        if self._recording is not None:
            raise MeshError("each run has one with block")
        self._recording = self._relay.start(self._step.faults)
        return self

    def __exit__(self, _: object, error: BaseException | None, traceback: TracebackType | None) -> bool:
        """Keep the block's failure for the search. Errors of the mesh, skips and interrupts pass."""
        assert self._recording is not None
        self._relay.wait_until_quiet()
        self._relay.stop(self._recording)
        logs = "\n".join(self._new_logs())
        self._outcome = Outcome(self._recording.calls, not self._recording.unreached, error, logs)
        if self._step.must_pass and not error and (problem := self._recording.problem()):
            raise MeshError(problem)
        if self._step.must_pass and error:
            error.add_note(f"mesh.explore: this run had {'; '.join(self.faults) or 'no faults'}")
        is_failure = isinstance(error, Exception | pytest.fail.Exception) and not isinstance(error, MeshError)
        return is_failure and not self._step.must_pass

    def _new_logs(self) -> Iterator[str]:
        for file, offset in self._log_offsets.items():
            with file.open("rb") as log:
                log.seek(offset)
                lines = last_lines(log.read().decode(errors="replace"), _LOG_LINES).splitlines()
            yield from (f"{file.stem} | {line}" for line in lines)

    def outcome(self) -> Outcome:
        if self._outcome is None:
            raise MeshError("a run was not used. Write: for run in mesh.explore(): with run: …")
        return self._outcome


def search_runs(search: Search, relay: Relay, logs: Sequence[Path], show: Callable[[str], None]) -> Iterator[Run]:
    """Yield the runs of a search. ``show`` gets its progress."""
    steps = search.steps()
    step = next(steps)
    shown_at = time.monotonic()
    with suppress(StopIteration):
        while True:
            time.sleep(step.pause_s)
            run = Run(relay, step, logs)
            yield run
            step = steps.send(run.outcome())
            if time.monotonic() - shown_at > PROGRESS_INTERVAL_S:
                shown_at = time.monotonic()
                counts = f"{len(search.trials)} tried, {len(search.failures)} failed, {len(search.remaining)} queued"
                show(f"exploring: {counts}")


def replay_runs(faults: Faults, relay: Relay) -> Iterator[Run]:
    """Yield a clean run, as in a search, and one with these faults. Their failures are the test's."""
    for step in (Step(must_pass=True), Step(faults, must_pass=True)):
        run = Run(relay, step, ())
        yield run
        run.outcome()
