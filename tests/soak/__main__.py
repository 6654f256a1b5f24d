"""Soak the data plane: ``python -m tests.soak [--minutes 10] [--seed N] [--within 1.0]``.

Sends mixed load (TCP, HTTP/1.1, WebSocket, gRPC) through sidecars on a real local cluster. Meanwhile sidecars are
killed and restarted, intentions flap, the CA rotates, servers restart in turn and sidecar clocks are skewed. The gRPC
apps allow few concurrent streams, and instances come and go under new IDs.

Exits with 1 on a wrong response, a call served despite a deny intention, an error
that no killed instance explains, growth of memory or of the log rate, leaked descriptors or calls, or
anything that is left of an instance long after it was removed.
"""

import argparse
import sys
import tempfile
import time
from pathlib import Path

from tests.soak.plan import Plan
from tests.soak.referee import SHOWN
from tests.soak.run import soak


def main() -> int:
    """Run one soak and tell what came of it."""
    parser = argparse.ArgumentParser(prog="tests.soak", description=__doc__)
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed", type=int, default=int(time.time()))
    parser.add_argument("--within", type=float, default=1.0, help="seconds in which a withdrawal must be in force")
    parser.add_argument("--pause", type=float, default=0.1, help="seconds between two calls of one worker")
    parser.add_argument("--only-deploys", action="store_true", help="do no other harm, and measure the servers too")
    options = parser.parse_args()
    print(f"seed {options.seed}", flush=True)
    with tempfile.TemporaryDirectory(prefix="lictor-soak-") as directory:
        plan = Plan(
            options.minutes,
            options.seed,
            options.within,
            options.pause,
            options.only_deploys,
            lambda text: print(text, flush=True),
        )
        report = soak(Path(directory), plan)
    print("\n".join(report.lines))
    for fault in report.faults[:SHOWN]:
        print(f"WRONG: {fault}")
    print(f"{len(report.faults)} faults" if report.faults else "no fault")
    return 1 if report.faults else 0


if __name__ == "__main__":
    sys.exit(main())
