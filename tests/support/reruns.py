"""Runs pytest for CI, and reruns a few failed tests once to tell flaky tests from broken ones.

    python -m tests.support.reruns COMMAND…

The command must run pytest once, in this Python's environment. Each test that passes only on the rerun is printed
as ``FLAKY TEST``. This module imports only the standard library, since the command may be what installs pytest.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    import pytest

REPORT_VARIABLE = "LICTOR_FAILURE_REPORT"
"""Names the file to which `FailureRecorder` writes."""
NEVER_RERUN = ("tests/chaos/", "tests/security/", "tests/simulation/", "tests/soak/")
"""These tests look for rare violations, so passing a second time proves nothing."""
RERUNS_MAX = 12
TESTS_FAILED = 1
"""pytest's exit code when it ran to the end and some tests failed."""


class ProcessLeak(AssertionError):
    """A test file left a process behind. The error falls on the file's last test, which would pass on its own."""


class Failure(NamedTuple):
    """A failed phase of a test."""

    test: str
    leaked_process: bool = False
    summary: str = ""


class FailureRecorder:
    """A pytest plugin that writes the failures to a file, if the run completes."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._failures: list[Failure] = []
        self._collected = True

    def pytest_collectreport(self, report: pytest.CollectReport) -> None:
        self._collected &= not report.failed

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            text = report.longreprtext
            summary = next((line[1:].strip() for line in text.splitlines() if line.startswith("E ")), "")
            leaked = report.when == "teardown" and ProcessLeak.__name__ in text
            self._failures.append(Failure(report.nodeid, leaked, summary[:200]))

    def pytest_sessionfinish(self, session: pytest.Session, exitstatus: int) -> None:
        if self._collected and exitstatus == TESTS_FAILED and not session.shouldfail:
            self._path.write_text(json.dumps(self._failures))


def record_failures(config: pytest.Config) -> None:
    """Register the plugin if this run was started by `main`. Workers and nested runs do not inherit the request."""
    if path := os.environ.pop(REPORT_VARIABLE, ""):
        config.pluginmanager.register(FailureRecorder(Path(path)))


def reason_not_to_rerun(failures: Sequence[Failure]) -> str:
    """Return why a failed run is final; empty if its failed tests may be rerun."""
    if not failures:
        return "the run did not complete, or failed outside of any test"
    for failure in failures:
        if failure.leaked_process:
            return f"{failure.test.partition('::')[0]} leaked a process"
        if failure.test.startswith(NEVER_RERUN):
            return f"{failure.test} must pass the first time"
    count = len({failure.test for failure in failures})
    return f"{count} tests failed, and at most {RERUNS_MAX} are rerun" if count > RERUNS_MAX else ""


def main(command: Sequence[str]) -> int:
    """Run the command and the rerun; return the exit code."""
    with tempfile.TemporaryDirectory() as folder:
        report = Path(folder, "failures.json")
        code = subprocess.run(command, env={**os.environ, REPORT_VARIABLE: str(report)}, check=False).returncode
        failures = [Failure(*row) for row in json.loads(report.read_text())] if report.exists() else []
    if code == 0:
        return 0
    if reason := reason_not_to_rerun(failures):
        print(f"No rerun: {reason}")
        return code
    summaries = {failure.test: failure.summary for failure in reversed(failures)}
    print("Rerunning the failed tests, one at a time", flush=True)
    code = subprocess.run([sys.executable, "-m", "pytest", *sorted(summaries)], check=False).returncode
    if code == 0:
        for test, summary in sorted(summaries.items()):
            print(f"FLAKY TEST: {test} passed only on the rerun, after: {summary}")
    return code


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
