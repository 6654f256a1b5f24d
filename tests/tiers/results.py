"""The record of every run of every part. Nothing is ever removed from it."""

import json
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import NamedTuple

PASSED = "passed"
FAILED = "failed"
STOPPED = "stopped"
"""It was interrupted, a download has failed, or it is still running. It can be resumed."""
NOT_RUN = "not run"


class Run(NamedTuple):
    """One run of a part."""

    part: str
    revision: str
    """The commit, and a digest of uncommitted changes if there were any."""
    outcome: str
    seconds: float
    log: str
    """The path of its output. Beside it is a file that ends in ``.failures``, with a line for each failed test."""
    failures: Sequence[str] = ()


class Record:
    """A directory with a JSON file, a log and a list of failures for each run."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        directory.mkdir(parents=True, exist_ok=True)

    def begin(self, part: str, revision: str) -> Run:
        """Add a run that has not ended."""
        number = 1 + sum(run.part == part for run in self.runs())
        run = Run(part, revision, STOPPED, 0.0, str(self.directory / f"{part}.{number:03}.log"))
        self.save(run)
        return run

    def save(self, run: Run) -> None:
        partial = Path(run.log).with_suffix(".partial")
        partial.write_text(json.dumps([run.part, run.revision, run.outcome, run.seconds]))
        partial.replace(partial.with_suffix(".json"))

    def runs(self) -> list[Run]:
        """Return each part's runs in order. A run in which a test has failed is failed, however it ended."""
        runs = []
        for path in sorted(self.directory.glob("*.*.json")):
            run = Run(*json.loads(path.read_text()), str(path.with_suffix(".log")))
            failures = failures_file(run).read_text().splitlines() if failures_file(run).exists() else []
            runs.append(run._replace(outcome=FAILED, failures=failures) if failures else run)
        return runs


def failures_file(run: Run) -> Path:
    return Path(run.log).with_suffix(".failures")


def add_failure(file: Path | None, name: str) -> None:
    """Add to a run's failures at once, so that an interruption cannot lose it."""
    if file is not None:
        with file.open("a") as failures:
            failures.write(f"{name}\n")


def latest(runs: Iterable[Run], part: str) -> list[Run]:
    """Return a part's runs at the revision at which it has run last."""
    own = [run for run in runs if run.part == part]
    return [run for run in own if run.revision == own[-1].revision]


def at_revision(runs: Iterable[Run], part: str, revision: str) -> list[Run]:
    return [run for run in runs if (run.part, run.revision) == (part, revision)]


def outcome_of(runs: Sequence[Run]) -> str:
    """Return the result of a part's runs at one revision. One failure decides it, whatever follows."""
    outcomes = {run.outcome for run in runs}
    return next((outcome for outcome in (FAILED, PASSED, STOPPED) if outcome in outcomes), NOT_RUN)


def seconds_of(runs: Sequence[Run]) -> float:
    """Return the time up to the end of the first run that has ended, including those that it has resumed."""
    total_s = 0.0
    for run in runs:
        total_s += run.seconds
        if run.outcome != STOPPED:
            break
    return total_s


def table(names: Iterable[str], runs: Sequence[Run], revision: str) -> str:
    """Return a row for each part, and then every failure at any revision."""
    rows = [("PART", "COMMIT", "RESULT", "TIME", "")]
    for name in names:
        own = at_revision(runs, name, revision) or latest(runs, name)
        if own:
            rows.append((name, own[0].revision, outcome_of(own), duration(seconds_of(own)), _remarks(own, revision)))
        else:
            rows.append((name, "-", NOT_RUN, "-", ""))
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    lines = ["  ".join(map(str.ljust, row, widths, strict=False)).rstrip() for row in rows]
    for run in (run for run in runs if run.outcome == FAILED):
        lines += ["", f"{run.part} has failed at {run.revision}. Its log: {run.log}"]
        lines += (f"    {test}" for test in dict.fromkeys(run.failures))
    return "\n".join(lines)


def duration(seconds: float) -> str:
    minutes, rest = divmod(round(seconds), 60)
    return f"{minutes}:{rest:02}"


def _remarks(runs: Sequence[Run], revision: str) -> str:
    remarks = []
    if runs[0].revision != revision:
        remarks.append("ran before the last change")
    if outcome_of(runs) == FAILED and any(run.outcome == PASSED for run in runs):
        remarks.append("another run has passed, which does not count")
    return "; ".join(remarks)
