"""One execution of a test's block: a `Run` has some faults, and catches the test's failure."""

import time
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from types import TracebackType
from typing import Self, override

import pytest

from pytest_lictor.explore.calls import Status
from pytest_lictor.explore.recording import Recording
from pytest_lictor.explore.relay import Relay
from pytest_lictor.explore.steps import Outcome, Step
from pytest_lictor.program import MeshError
from pytest_lictor.report import last_lines

_LOG_LINES = 5


class Run:
    """One execution of the test's ``with run:`` block."""

    def __init__(self, relay: Relay, step: Step, logs: Sequence[Path], explain: Callable[[Outcome], str]) -> None:
        self.faults = [str(fault) for fault in step.faults]
        """Such as ``["shop -> db, COMMIT #1: lost reply"]``; empty in a clean run."""
        self.outcome: Outcome | None = None
        self._relay = relay
        self._step = step
        self._explain = explain
        self._log_offsets = {file: file.stat().st_size for file in logs}
        self._recording: Recording | None = None
        self._idle_count = 0

    @override
    def __repr__(self) -> str:
        return f"<Run: {'; '.join(self.faults) or 'clean'}>"

    def __enter__(self) -> Self:
        if self._recording is not None:
            raise MeshError("each run has one with block")
        self._recording = self._relay.start(self._step.faults)
        time.sleep(self._step.pause_s)
        self._idle_count = len(self._recording.calls) if self._step.pause_s else 0
        return self

    def __exit__(self, _: object, error: BaseException | None, traceback: TracebackType | None) -> bool:
        """Keep the block's failure for the search. Errors of the mesh, skips and interrupts pass."""
        recording = self._recording
        assert recording is not None
        in_block = [call for call in recording.calls[self._idle_count :] if call.status is Status.SUCCEEDED]
        self._relay.wait_for_faults(recording, 0 if error else self._step.wait_s)
        self._relay.stop(recording)
        if error and (isinstance(error, MeshError) or not isinstance(error, Exception | pytest.fail.Exception)):
            return False
        logs = "\n".join(self._new_logs())
        calls = list(recording.calls)
        idle = calls[: self._idle_count]
        self.outcome = Outcome(calls, dict(recording.hits), not recording.unreached, error, logs, idle, in_block)
        if self._step.must_pass and error:
            error.add_note(f"mesh.explore: this run had {'; '.join(self.faults) or 'no faults'}")
            error.add_note(self._explain(self.outcome))
        return not self._step.must_pass

    def _new_logs(self) -> Iterator[str]:
        for file, offset in self._log_offsets.items():
            with file.open("rb") as log:
                log.seek(offset)
                lines = last_lines(log.read().decode(errors="replace"), _LOG_LINES).splitlines()
            yield from (f"{file.stem} | {line}" for line in lines)
