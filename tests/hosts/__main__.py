"""Send calls between hosts while nodes change: ``python -m tests.hosts [--minutes 10]``. Needs root.

Each node in turn is restarted, partitioned, moved to another address and replaced. Exits with 1 if a call is lost,
unless it was in flight on an instance that was just removed.
"""

import argparse
import sys

from tests.hosts.changes import run


def main() -> int:
    """Run the calls and the changes, and print the result."""
    parser = argparse.ArgumentParser(prog="tests.hosts", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10.0)
    report = run(parser.parse_args().minutes, lambda text: print(text, flush=True))
    for line in report.lost:
        print(f"LOST: {line}")
    print(
        f"{report.calls} calls during {len(report.changes)} changes: {len(report.lost)} lost, and"
        f" {len(report.excused)} in progress on an instance that was taken away"
    )
    return 1 if report.lost else 0


if __name__ == "__main__":
    sys.exit(main())
