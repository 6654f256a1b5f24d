"""Search for fleets that balancing, ejection, retries, sessions or canaries harm, or replay one."""

from __future__ import annotations

import argparse
import secrets
import sys
import time

from tests.simulation.fleet import clock
from tests.simulation.fleet.cases import generate
from tests.simulation.fleet.search import check, measure, shrink, source

COMMAND = "python -m tests.simulation.fleet"
PROGRESS_SEEDS = 500


def search(args: argparse.Namespace) -> int:
    failures = 0
    for count, seed in enumerate(range(args.start, args.start + args.seeds), 1):
        case = generate(seed)
        if violation := check(case, seed):
            failures += 1
            if not args.keep_going:
                print(f"seed {seed}: {violation}; shrinking", flush=True)
                case, violation = shrink(case, violation, seed)
            print(f"seed {seed}: {violation}\n    {source(case)}", flush=True)
            if not args.keep_going:
                print(f"Replay it with `{COMMAND} replay {seed}`, and add the small case to test_fleets.py.")
                return 1
        if count % PROGRESS_SEEDS == 0 or count == args.seeds:
            print(
                f"{count} seeds from {args.start}, {failures} failed, in {time.process_time():.0f} s of CPU",
                flush=True,
            )
    return 1 if failures else 0


def replay(args: argparse.Namespace) -> int:
    case = generate(args.seed)
    print(source(case))
    for (limit, where), value in measure(case, args.seed).items():
        print(f"{limit.text.format(value)} {where}")
    violation = check(case, args.seed)
    print(f"Failed: {violation}" if violation else "Passed")
    return 1 if violation else 0


def main() -> int:
    parser = argparse.ArgumentParser(COMMAND, description=__doc__)
    commands = parser.add_subparsers(required=True)
    searching = commands.add_parser("search", help="try seeds until one fails, and shrink its case")
    searching.set_defaults(command=search)
    searching.add_argument("--seeds", type=int, default=1000, help="how many seeds to try (default: 1000)")
    searching.add_argument(
        "--start", type=int, default=secrets.randbelow(10**9), help="the first seed (default: random)"
    )
    searching.add_argument("--keep-going", action="store_true", help="print a failure without shrinking, and go on")
    replaying = commands.add_parser("replay", help="run one seed, and print what it measures")
    replaying.set_defaults(command=replay)
    replaying.add_argument("seed", type=int)
    args = parser.parse_args()
    clock.install()
    return args.command(args)


if __name__ == "__main__":
    sys.exit(main())
