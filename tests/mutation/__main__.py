"""Change the pure cores one line at a time, and list the changes that no test notices."""

from __future__ import annotations

import argparse
import subprocess
import sys

import pytest

from tests.mutation.cores import CORES, expand


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mutation", description=__doc__)
    parser.add_argument("core", nargs="?", choices=CORES, help="default: one after the other")
    parser.add_argument("--sample", type=int, metavar="N", help="test only N mutants of each core")
    parser.add_argument("--survivors", action="store_true", help="retest only the survivors of the last run")
    parser.add_argument("--tests", nargs="+", metavar="PATH", help="run these instead of the core's tests")
    options = parser.parse_args()
    if options.core is None:
        commands = ([sys.executable, "-m", "tests.mutation", core, *sys.argv[1:]] for core in CORES)
        return max(subprocess.run(command, check=False).returncode for command in commands)
    try:
        from tests.mutation.runner import Runner
    except ModuleNotFoundError as error:
        parser.error(f"{error}: pip install -e '.[mutation]'")
    runner = Runner(options.core, sample=options.sample, only_survivors=options.survivors)
    tests = options.tests or map(str, expand(CORES[options.core].tests))
    # Hypothesis is imported before pytest can rewrite its assertions.
    quiet = ("-q", "-W", "ignore::pytest.PytestAssertRewriteWarning")
    return pytest.main([*quiet, "-m", "not (slow or root or external)", *tests], plugins=[runner])


if __name__ == "__main__":
    sys.exit(main())
