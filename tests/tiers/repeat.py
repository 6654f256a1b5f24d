"""Repeat the tests that run clusters in their own process. It is a part of the search."""

import argparse
import random
import re
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

from tests.tiers.rules import MARKED_LAYERS, layer_of

ROOT = Path(__file__).resolve().parents[2]
IN_PROCESS = re.compile(r"^from tests\.support\.nodes\.(in_process|federation|cluster|large_site|peering) ", re.M)
AS_PROCESSES = re.compile(r"^from tests\.support\.nodes\.(agent_process|dev_agent|released|supervised) ", re.M)


def in_process_files(root: Path = ROOT) -> list[str]:
    """Return the test files that start nodes only in their own process, to judge by their imports."""
    sources = {path.relative_to(root).as_posix(): path.read_text() for path in root.glob("tests/**/test_*.py")}
    return [
        file
        for file, source in sorted(sources.items())
        if IN_PROCESS.search(source) and not AS_PROCESSES.search(source) and layer_of(file) not in MARKED_LAYERS
    ]


def main(arguments: Sequence[str]) -> int:
    """Return 0 if no test has failed."""
    parser = argparse.ArgumentParser("python -m tests.tiers.repeat", description=__doc__)
    parser.add_argument("--minutes", type=float, default=20, help="start no further file after this long")
    parser.add_argument("--workers", type=int, default=3, help="divide the files among this many processes")
    parser.add_argument("--failures", type=Path, help="add each test that fails to this list")
    options = parser.parse_args(arguments)
    if options.workers < 1:
        parser.error("--workers must be at least 1")
    command = [sys.executable, "-m", "pytest", "-q", "-m", "not root and not external"]
    command.append(f"--repeat-minutes={options.minutes}")
    if options.failures:
        command.append(f"--failures={options.failures}")
    files = in_process_files()
    random.shuffle(files)
    shares = [files[number :: options.workers] for number in range(options.workers)]
    workers = [subprocess.Popen([*command, *share], cwd=ROOT) for share in shares if share]
    codes = [worker.wait() for worker in workers]
    return int(any(codes))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
