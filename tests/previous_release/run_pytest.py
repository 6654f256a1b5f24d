"""``python -P run_pytest.py LIBRARY ARGUMENTS``: pytest with a release's packages, which its children do not inherit.

It runs in the release's checkout, and so cannot import the current tests.
"""

import sys
from pathlib import Path

import pytest


def main(library: str, *arguments: str) -> int:
    tree = Path.cwd()
    sys.path[:0] = [str(tree / library), str(tree)]
    import cli.compiled

    cli.compiled.ROOT = tree  # tests put this into PYTHONPATH to run the current code
    return pytest.main(["-o", "pythonpath=packaging/plugins", *arguments])


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
