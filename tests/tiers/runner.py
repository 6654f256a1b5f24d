"""Runs parts as processes, and records how they end."""

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

from tests.tiers import results
from tests.tiers.parts import Part, files_of
from tests.tiers.results import FAILED, PASSED, STOPPED, Record, Run

NO_TESTS_COLLECTED = 5
"""pytest's exit code if a resumed part has no file left."""
BACKGROUND_PARTS_MAX = 2
_LOWEST_PRIORITY = ("sh", "-c", 'echo 19 2>/dev/null >/proc/self/autogroup; exec nice -n 19 "$@"', "sh")
"""Where the kernel gives each session an equal share, ``nice`` alone would change nothing."""
_FOLLOW_S = 0.2


class Runner:
    """Runs the parts of one checkout: one at a time, and meanwhile the background parts at the lowest priority."""

    def __init__(self, root: Path, record: Record, revision: str) -> None:
        self._root = root
        self._record = record
        self._revision = revision
        self._interrupted = threading.Event()

    def run(self, parts: Sequence[Part]) -> None:
        """Return once all have ended. After KeyboardInterrupt, none is left running."""
        foreground = [part for part in parts if not part.is_background] or parts
        with ThreadPoolExecutor(BACKGROUND_PARTS_MAX) as pool:
            try:
                futures = [
                    pool.submit(self._run, part, in_background=True) for part in parts if part not in foreground
                ]
                for part in foreground:
                    self._run(part, in_background=False)
                for future in futures:
                    future.result()
            except BaseException:
                self._interrupted.set()
                raise

    def _run(self, part: Part, *, in_background: bool) -> None:
        if self._interrupted.is_set():
            return
        earlier = results.at_revision(self._record.runs(), part.name, self._revision)
        passed_files = self._record.directory / f"{part.name}.{self._revision}.passed"
        if not earlier or earlier[-1].outcome == PASSED:
            passed_files.unlink(missing_ok=True)
        passing_codes = (0, NO_TESTS_COLLECTED) if part.files and passed_files.exists() else (0,)
        run = self._record.begin(part.name, self._revision)
        print(f"\n== {part.name}" + (f" runs in the background: {run.log}" if in_background else ""), flush=True)
        outcome = STOPPED
        started_s = time.monotonic()
        try:
            code = self._execute(part, run, passed_files, in_background=in_background)
            if code not in (None, os.EX_TEMPFAIL):
                outcome = PASSED if code in passing_codes else FAILED
        finally:
            run = run._replace(outcome=outcome, seconds=time.monotonic() - started_s)
            self._record.save(run)
        print(f"\n== {part.name} has {outcome} after {results.duration(run.seconds)}", flush=True)

    def _execute(self, part: Part, run: Run, passed_files: Path, *, in_background: bool) -> int | None:
        """Return the exit code, or None after an interruption."""
        failures = results.failures_file(run)
        command = ["bash", "-c", part.command] if part.command else self._pytest(part, passed_files, failures)
        if in_background:
            command = [*_LOWEST_PRIORITY, *command, *(["--background"] if part.files else [])]
        environment = os.environ | {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONUNBUFFERED": "1",
            "PASSED_FILES": str(passed_files),
            "FAILURES": str(failures),
        }
        with Path(run.log).open("wb") as log, Path(run.log).open(errors="replace") as output:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            process = subprocess.Popen(command, cwd=self._root, env=environment, start_new_session=True, **streams)
            try:
                while not self._interrupted.is_set():
                    with suppress(subprocess.TimeoutExpired):
                        process.wait(_FOLLOW_S)
                    if not in_background:
                        print(output.read(), end="", flush=True)
                    if process.returncode is not None:
                        return process.returncode
                return None
            finally:
                if process.returncode is None:
                    _interrupt(process, failures)

    def _pytest(self, part: Part, passed_files: Path, failures: Path) -> list[str]:
        all_files = (path.relative_to(self._root).as_posix() for path in self._root.glob("tests/**/test_*.py"))
        files = files_of(part, all_files)
        workers = min(part.workers, len(files))
        command = [sys.executable, "-m", "pytest", "--durations=10"]
        command += [f"--passed-files={passed_files}", f"--failures={failures}"]
        if workers > 1:
            command += ["-n", str(workers), "--dist=loadfile", "--no-loadscope-reorder"]
        return command + files


def _interrupt(process: subprocess.Popen[bytes], failures: Path) -> None:
    """Let a part stop its nodes. What fails because of the signal is no failure."""
    earlier_failures = failures.read_text() if failures.exists() else ""
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGINT)
    process.wait()
    failures.write_text(earlier_failures)
