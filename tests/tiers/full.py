"""Run the parts that have no result at this commit, and print a table of all parts."""

import argparse
import hashlib
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from tests.tiers import results
from tests.tiers.parts import GATE, SEARCH, Part
from tests.tiers.results import NOT_RUN, PASSED, STOPPED, Record
from tests.tiers.runner import Runner

ROOT = Path(__file__).resolve().parents[2]


def revision_of(root: Path) -> str:
    """Return the commit, and a digest of any uncommitted changes."""

    def git(*arguments: str) -> bytes:
        return subprocess.check_output(["git", *arguments], cwd=root)

    commit = git("rev-parse", "--short=9", "HEAD").decode().strip()
    changes = git("diff", "HEAD", "--binary")
    for name in git("ls-files", "-z", "--others", "--exclude-standard").split(b"\0"):
        path = root / os.fsdecode(name)
        if path.is_file():
            changes += name + path.read_bytes()
    return f"{commit}+{hashlib.sha256(changes).hexdigest()[:6]}" if changes else commit


def main(arguments: Sequence[str], gate: Sequence[Part] = GATE, root: Path = ROOT) -> int:
    """Return 0 if every part that was asked for has passed, and has never failed at that commit."""
    is_search = "--search" in arguments
    parts = SEARCH if is_search else gate
    names = [part.name for part in parts]
    options = _parse(arguments, names)
    if options.list:
        print(json.dumps(names))
        return 0
    revision = revision_of(root)
    if options.revision:
        print(revision)
        return 0
    record = Record(root / "build" / ("search" if is_search else "full"))

    def outcome(part: Part) -> str:
        runs = results.at_revision(record.runs(), part.name, revision)
        if not runs and options.failed and results.outcome_of(results.latest(record.runs(), part.name)) == PASSED:
            return PASSED
        return results.outcome_of(runs)

    wanted = [part for part in parts if part.name in (options.parts or names)]
    if not options.status:
        started_s = time.monotonic()
        due = [part for part in wanted if options.parts or outcome(part) in (NOT_RUN, STOPPED)]
        Runner(root, record, revision).run(due)
        print(f"\nThis run took {results.duration(time.monotonic() - started_s)}.")
    print(f"\n{results.table(names, record.runs(), revision)}")
    return 0 if all(outcome(part) == PASSED for part in wanted) else 1


def _parse(arguments: Sequence[str], names: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        ".ci/full", description=__doc__, epilog=f"The parts: {', '.join(names)}.", allow_abbrev=False
    )
    parser.add_argument("parts", nargs="*", metavar="PART", help="run only these, even if they have a result")
    parser.add_argument("--search", action="store_true", help="use the parts of the search, and not of the gate")
    parser.add_argument("--failed", action="store_true", help="also skip the parts that passed at an earlier commit")
    parser.add_argument("--status", action="store_true", help="only print the table")
    parser.add_argument("--list", action="store_true", help="only print the names of the parts, as JSON")
    parser.add_argument("--revision", action="store_true", help="only print the commit and a digest of any changes")
    options = parser.parse_args(arguments)
    for name in set(options.parts) - set(names):
        parser.error(f"there is no part {name!r}; choose from {', '.join(names)}")
    return options


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number == signal.SIGINT or signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
            signal.signal(number, signal.default_int_handler)
    try:
        sys.exit(main(sys.argv[1:]))
    except KeyboardInterrupt:
        print("\nInterrupted. Run the same command again to resume.")
        sys.exit(130)
