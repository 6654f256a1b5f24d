"""Change the source one line at a time, and list the changes that no test notices."""

import argparse
import math
import random
import subprocess
import sys

import pytest

from tests.mutation.changes import changed_lines
from tests.mutation.cores import CORES, SAFETY_SUBJECTS, expand

IN_PROCESS_LAYERS = ("tests/unit", "tests/integration", "tests/property", "tests/security")
"""The tests of changed lines. Those of other layers run the source in other processes, which have no mutant."""
COST_S_MAX = 0.5
"""Tests of these layers with a higher recorded cost are left out. They are few, but take most of the time."""


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.mutation", description=__doc__)
    source = parser.add_mutually_exclusive_group()
    source.add_argument("core", nargs="?", choices=CORES, help="default: one after the other")
    source.add_argument("--changed-since", metavar="COMMIT", help="mutate the changed lines instead of a core")
    parser.add_argument("--sample", type=int, metavar="N", help="test only N mutants (of each core)")
    parser.add_argument("--seed", type=int, default=0, metavar="N", help="draw another sample")
    parser.add_argument("--survivors", action="store_true", help="retest only the survivors of the seed's last run")
    parser.add_argument("--tests", nargs="+", metavar="PATH", help="run these instead of the usual tests")
    options = parser.parse_args()
    if options.core is None and options.changed_since is None:
        cores = (core for core in CORES if core not in SAFETY_SUBJECTS)
        commands = ([sys.executable, "-m", "tests.mutation", core, *sys.argv[1:]] for core in cores)
        return max(subprocess.run(command, check=False).returncode for command in commands)
    try:
        from tests.mutation.mutants import mutants_of
        from tests.mutation.runner import Runner
    except ModuleNotFoundError as error:
        parser.error(f"{error}: pip install -e '.[mutation]'")
    if options.core:
        lines = dict.fromkeys(expand(CORES[options.core].sources), range(sys.maxsize))
        tests = map(str, expand(CORES[options.core].tests))
    else:
        try:
            lines = changed_lines(options.changed_since)
        except subprocess.CalledProcessError:
            return 2  # git has printed why
        tests = IN_PROCESS_LAYERS
    mutants = list({mutant.name: mutant for path in lines for mutant in mutants_of(path, lines[path])}.values())
    if not mutants:
        parser.error(f"nothing that can be mutated has changed since {options.changed_since}")
    random.Random(options.seed).shuffle(mutants)  # an interrupted run is a sample too
    runner = Runner(
        f"{options.core or 'changes'}-{options.seed}",
        mutants,
        sample=options.sample,
        only_survivors=options.survivors,
        cost_s_max=math.inf if options.core or options.tests else COST_S_MAX,
    )
    # Hypothesis is imported before pytest can rewrite its assertions.
    quiet = ("-q", "-W", "ignore::pytest.PytestAssertRewriteWarning")
    # The only other thread is the name server of `tests.support.plugins.isolation`, which also answers the forks.
    forks = ("-W", "ignore:This process:DeprecationWarning:tests.mutation.runner")
    selection = ("-m", "not (slow or root or external)", *(options.tests or tests))
    return pytest.main([*quiet, *forks, *selection], plugins=[runner])


if __name__ == "__main__":
    sys.exit(main())
