"""Check an edit: run ruff, the tests that are closest to the changed files, and mypy."""

import argparse
import re
import shlex
import subprocess
import sys
from collections.abc import Mapping, Sequence
from enum import IntEnum
from pathlib import Path

from cli.compiled import PACKAGES, ROOT
from tests.tiers.rules import FULL_MARKERS, MARKED_LAYERS

FILES_MAX = 15
"""Many modules are imported by a hundred test files. This many take well under a minute, typically."""
DOCS_TESTS = (Path("tests/gate/test_docs.py"), Path("tests/gate/test_docs_keys.py"))
NO_TESTS_COLLECTED = 5
"""pytest's exit code if all tests in the files are marked."""


class Distance(IntEnum):
    """How closely a test file is related to a changed file."""

    ITSELF = 0
    OWN_TEST = 1
    NEARBY_IMPORTER = 2
    IMPORTER = 3
    NEARBY = 4
    UNRELATED = 5


def distance(changed: Path, test: Path, source: str) -> Distance:
    """Relate a test file, which has this source code, to a changed file."""
    if test == changed:
        return Distance.ITSELF
    if changed.suffix == ".md":
        return Distance.OWN_TEST if test in DOCS_TESTS else Distance.UNRELATED
    package = Path(*test.parent.parts[2:])  # tests/unit/node/api/dns is about node/api/dns
    is_nearby = bool(package.parts) and package in changed.parents[:2]
    if is_nearby and test.stem.startswith((f"test_{changed.stem}", f"test_{changed.parent.name}")):
        return Distance.OWN_TEST
    if _imports(source, changed):
        return Distance.NEARBY_IMPORTER if is_nearby else Distance.IMPORTER
    return Distance.NEARBY if package.parts and package == changed.parent else Distance.UNRELATED


def _imports(source: str, file: Path) -> bool:
    module = file.parent if file.stem == "__init__" else file.with_suffix("")
    package = re.escape(".".join(module.parent.parts))
    name = re.escape(module.name)
    return bool(re.search(rf"from {package}(\.| import (\([^)]*|.*)\b){name}\b", source))


def related_tests(changed: Sequence[Path], sources: Mapping[Path, str]) -> list[Path]:
    """Return the test files that are related to any changed file, the closest first."""
    distances = {test: min(distance(file, test, source) for file in changed) for test, source in sources.items()}
    related = [test for test in sources if distances[test] != Distance.UNRELATED]
    return sorted(related, key=lambda test: (distances[test], test.parts[1] != "unit", test))


def _git(*arguments: str) -> list[Path]:
    done = subprocess.run(["git", *arguments], cwd=ROOT, stdout=subprocess.PIPE, text=True, check=False)
    if done.returncode:
        sys.exit(2)  # git has printed why
    return [Path(name) for name in done.stdout.split("\0") if name]


def _run(*command: str | Path) -> int:
    print("$", shlex.join(map(str, command)), flush=True)
    return subprocess.call([sys.executable, "-m", *command], cwd=ROOT)


def _run_tests(changed: Sequence[Path]) -> int:
    files = [path.relative_to(ROOT) for path in ROOT.glob("tests/**/test_*.py")]
    sources = {file: (ROOT / file).read_text() for file in files if file.parts[1] not in MARKED_LAYERS}
    related = related_tests(changed, sources)
    closest = related[: max(FILES_MAX, len(sources.keys() & changed))]
    if not closest:
        print("No test file is close to these changes. Run pytest to test them.")
        return 0
    print(f"Running the closest {len(closest)} of {len(related)} related test files, without marked tests.")
    unmarked = f"not ({' or '.join(FULL_MARKERS)})"
    code = _run("pytest", "-q", "-n", "2", "--dist=loadfile", "-m", unmarked, *closest)
    return 0 if code == NO_TESTS_COLLECTED else code


def main() -> int:
    parser = argparse.ArgumentParser("python -m tests.changed", description=__doc__)
    parser.add_argument("since", nargs="?", default="HEAD", help="the commit to compare with (default: HEAD)")
    since = parser.parse_args().since
    changed = _git("diff", "-z", "--name-only", "--no-renames", since, "--")
    changed += _git("ls-files", "-z", "--others", "--exclude-standard")
    if not changed:
        print(f"Nothing has changed since {since}. To check commits, name an earlier one, such as HEAD~1.")
        return 0
    codes = {
        "ruff check": _run("ruff", "check", "-q"),
        "ruff format": _run("ruff", "format", "--check"),
        "pytest": _run_tests(changed),
    }
    if any(file.suffix == ".py" and file.parts[0] in (*PACKAGES, "packaging") for file in changed):
        codes["mypy"] = _run("mypy")
    failed = [name for name, code in codes.items() if code]
    print(f"Failed: {', '.join(failed)}" if failed else "No check failed.")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
