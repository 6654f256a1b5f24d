"""Search the states of the Raft core: `python -m tests.simulation.exhaustive`. Exits with 1 on a violation."""

import argparse
import gc
import math
import sys

from tests.simulation.exhaustive.profiles import PROFILES
from tests.simulation.exhaustive.search import Search


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("profiles", nargs="*", metavar="PROFILE", help=f"default: all of {', '.join(PROFILES)}")
    parser.add_argument("--cpu-seconds", type=float, default=300.0, help="for all profiles together")
    parser.add_argument("--depth", type=int, default=math.inf, help="the most moves in a sequence")
    args = parser.parse_args()
    names = args.profiles or list(PROFILES)
    if unknown := set(names) - set(PROFILES):
        parser.error(f"unknown profile: {', '.join(sorted(unknown))}")
    share_s = args.cpu_seconds / sum(PROFILES[name].time_share for name in names)
    gc.disable()  # a search frees nothing before its end
    for name in names:
        result = Search(PROFILES[name]).run(args.depth, share_s * PROFILES[name].time_share)
        gc.collect()
        print(f"{name}: {result.states} states, complete to depth {result.depth}", flush=True)
        if result.violation:
            print(f"VIOLATION: {result.violation}", *result.moves, sep="\n    ")
            return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
