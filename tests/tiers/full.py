"""Run the parts of the full tier that have not passed at this commit, and print a table of all parts."""

from __future__ import annotations

import argparse
import hashlib
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from tests.tiers import results
from tests.tiers.parts import PARTS, Part, files_of
from tests.tiers.results import Result
from tests.tiers.rules import FULL_MARKERS

ROOT = Path(__file__).resolve().parents[2]
NO_TESTS_COLLECTED = 5
"""pytest's exit code if a resumed part has no file left."""


class FullRun:
    """Runs parts in a checkout, and keeps their results in ``build/full``."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._directory = root / "build" / "full"
        self._directory.mkdir(parents=True, exist_ok=True)
        self._path = self._directory / "results.json"
        self.revision = self._read_revision()

    def results(self) -> dict[str, Result]:
        return results.read(self._path)

    def run(self, part: Part) -> bool:
        """Run a part, without the files that have passed if it resumes. Return whether it passed."""
        passed_files = self._directory / f"{part.name}.passed"
        last = self.results().get(part.name)
        earlier_s = 0.0
        if last and results.can_resume(last, self.revision):
            earlier_s = last.seconds
        else:
            passed_files.unlink(missing_ok=True)
        outcome = "stopped"
        results.record(self._path, part.name, Result(self.revision, outcome, earlier_s))
        started_s = time.monotonic()
        try:
            outcome = "passed" if self._execute(part, passed_files) else "failed"
        finally:
            seconds = earlier_s + time.monotonic() - started_s
            results.record(self._path, part.name, Result(self.revision, outcome, seconds))
        return outcome == "passed"

    def _execute(self, part: Part, passed_files: Path) -> bool:
        environment = os.environ | {"PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}"}
        if part.command:
            environment["PASSED_FILES"] = str(passed_files)
            return subprocess.call(["bash", "-c", part.command], cwd=self._root, env=environment) == 0
        is_resumed = passed_files.exists()
        code = subprocess.call(self._pytest_command(part, passed_files), cwd=self._root, env=environment)
        return code == 0 or (is_resumed and code == NO_TESTS_COLLECTED)

    def _pytest_command(self, part: Part, passed_files: Path) -> list[str]:
        all_files = (path.relative_to(self._root).as_posix() for path in self._root.glob("tests/**/test_*.py"))
        files = files_of(part, all_files)
        workers = min(part.workers, len(files))
        command = [sys.executable, "-m", "pytest", "-m", " or ".join(FULL_MARKERS), f"--passed-files={passed_files}"]
        if workers > 1:
            command += ["-n", str(workers), "--dist=loadfile", "--no-loadscope-reorder"]
        return command + files

    def _read_revision(self) -> str:
        commit = self._git("rev-parse", "--short=9", "HEAD").decode().strip()
        changes = self._git("diff", "HEAD", "--binary")
        for name in self._git("ls-files", "-z", "--others", "--exclude-standard").split(b"\0"):
            path = self._root / os.fsdecode(name)
            if path.is_file():
                changes += name + path.read_bytes()
        return f"{commit}+{hashlib.sha256(changes).hexdigest()[:6]}" if changes else commit

    def _git(self, *arguments: str) -> bytes:
        return subprocess.check_output(["git", *arguments], cwd=self._root)


def main(arguments: Sequence[str], parts: Sequence[Part] = PARTS, root: Path = ROOT) -> int:
    """Return 0 if every part that was asked for has passed."""
    names = [part.name for part in parts]
    options = _parse(arguments, names)
    full = FullRun(root)
    if options.revision:
        print(full.revision)
        return 0
    required_revision = None if options.failed else full.revision
    wanted = [part for part in parts if part.name in (options.parts or names)]
    for part in [] if options.status else wanted:
        if options.parts or not results.has_passed(full.results().get(part.name), required_revision):
            print(f"\n== {part.name}", flush=True)
            full.run(part)
    known = full.results()
    print(f"\n{results.table(names, known, full.revision)}")
    return 0 if all(results.has_passed(known.get(part.name), required_revision) for part in wanted) else 1


def _parse(arguments: Sequence[str], names: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(".ci/full", description=__doc__, epilog=f"The parts: {', '.join(names)}.")
    parser.add_argument("parts", nargs="*", metavar="PART", help="run only these, even if they have passed")
    parser.add_argument("--failed", action="store_true", help="also skip the parts that passed at an earlier commit")
    parser.add_argument("--status", action="store_true", help="only print the table")
    parser.add_argument("--revision", action="store_true", help="only print the commit and a digest of any changes")
    options = parser.parse_args(arguments)
    for name in set(options.parts) - set(names):
        parser.error(f"there is no part {name!r}; choose from {', '.join(names)}")
    return options


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        print("\nInterrupted. Run the same command again to resume.")
        sys.exit(130)
