"""Run the previous release's end-to-end tests against the current lictor program."""

import argparse
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from cli.compiled import ROOT
from node.version import LICTOR_VERSION
from tests.previous_release.checkout import (
    LIBRARY,
    WrongProgram,
    changed_files,
    check_out,
    may_start_the_program,
    reads_the_manual,
    require_current_program,
)
from tests.previous_release.exclusions import EXCLUSIONS
from tests.support.nodes.released import PREVIOUS

TREE = ROOT / "build" / "previous-release" / PREVIOUS.commit
TESTS = "tests/e2e"


def main(arguments: Sequence[str], tree: Path = TREE) -> int:
    """Return 0 if every selected file has passed."""
    options = _parse(arguments)
    check_out(PREVIOUS.commit, tree)
    require_current_program(tree)
    names = {name for pattern in options.files for name in _matching(tree, pattern)}
    if options.only:
        changed = changed_files(PREVIOUS.commit, TESTS) | {
            name for name in names if reads_the_manual(tree / TESTS / name)
        }
        names = names & changed if options.only == "changed" else names - changed
    if options.passed_files and options.passed_files.exists():
        names -= set(options.passed_files.read_text().splitlines())
    print(f"Running {len(names)} test files of {PREVIOUS.version} against {LICTOR_VERSION}", flush=True)
    with ThreadPoolExecutor(options.workers) as pool:
        outcomes = list(pool.map(partial(_run, tree, options), sorted(names)))
    print(f"{outcomes.count(True)} files passed, {outcomes.count(False)} failed. The logs are in {tree / 'logs'}")
    return 0 if all(outcomes) else 1


def _matching(tree: Path, pattern: str) -> list[str]:
    paths = [path for path in (tree / TESTS).rglob(Path(pattern).name) if path.suffix == ".py"]
    names = [path.relative_to(tree / TESTS).as_posix() for path in paths if may_start_the_program(tree, path)]
    names = [name for name in names if name not in EXCLUSIONS]
    if not names:
        sys.exit(f"{pattern} matches no file in {tree / TESTS} that starts the program and is not excluded")
    return names


def _run(tree: Path, options: argparse.Namespace, name: str) -> bool:
    """Run one file in its own pytest, so that resuming needs no plugin of the release."""
    command = [sys.executable, "-P", str(Path(__file__).with_name("run_pytest.py")), LIBRARY, "-q", f"{TESTS}/{name}"]
    command += ["--exitfirst"] if options.failures else []  # an interruption must not lose a failure
    command += ["-W", "ignore::DeprecationWarning"]  # the libraries are newer than the tests
    command += ["-W", "ignore:Implicitly cleaning up <HTTPError:ResourceWarning"]  # and so is Python
    command += [f"--deselect={TESTS}/{test}" for test in EXCLUSIONS]
    log = tree / "logs" / f"{name}.log"
    log.parent.mkdir(parents=True, exist_ok=True)
    with log.open("wb") as output:
        code = subprocess.call(command, cwd=tree, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    *lines, summary = log.read_text(errors="replace").strip().splitlines() or [f"exit code {code}"]
    details = [f"    {line}" for line in lines] if code else []  # the next run overwrites the file's log
    print("\n".join([f"{'FAILED' if code else 'ok':6} {name}: {summary}", *details]), flush=True)
    if listing := options.failures if code else options.passed_files:
        with listing.open("a") as file:
            file.write(f"{name}\n")
    return code == 0


def _parse(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser("python -m tests.previous_release", description=__doc__)
    parser.add_argument("files", nargs="*", default=["test_*.py"], metavar="FILE", help="a name or a pattern")
    parser.add_argument("-n", "--workers", type=int, default=3, help="files to run at once (default: 3)")
    parser.add_argument("--passed-files", type=Path, help="skip the files in this list, and add those that pass")
    parser.add_argument("--failures", type=Path, help="add the files that fail to this list")
    parser.add_argument(
        "--only",
        choices=("changed", "unchanged"),
        help="changed: the files that were changed or deleted since, or that read the manual or the examples",
    )
    return parser.parse_args(arguments)


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except WrongProgram as error:
        sys.exit(str(error))
