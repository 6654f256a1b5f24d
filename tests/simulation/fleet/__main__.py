"""Search for fleets that balancing, ejection, retries, sessions or canaries harm, or replay one."""

import argparse
import secrets
import sys
import time

from tests.simulation.fleet import clock
from tests.simulation.fleet.cases import MIXES, Fleet, generate
from tests.simulation.fleet.scoreboard import HARMED_MAX, Scoreboard
from tests.simulation.fleet.search import check, check_situation, confirmed, shrink, source, violation_in
from tests.simulation.fleet.situations import SITUATIONS

COMMAND = "python -m tests.simulation.fleet"
PROGRESS_SEEDS = 500


def search(args: argparse.Namespace) -> int:
    failures = [f"{name}: {found}" for name, fleet in SITUATIONS.items() if (found := check_situation(fleet))]
    scoreboard = Scoreboard()
    for count, seed in enumerate(range(args.start, args.start + args.seeds), 1):
        case = generate(seed, MIXES[args.mix])
        if isinstance(case, Fleet):
            scoreboard.add(seed, confirmed(case, seed))
        elif violation := check(case, seed):
            failures.append(f"seed {seed}: {violation}")
        if count % PROGRESS_SEEDS == 0 or count == args.seeds:
            print(f"{count} seeds from {args.start}, in {time.process_time():.0f} s of CPU", flush=True)
    if not scoreboard.passes:
        failures.append(f"more than {HARMED_MAX:.0%} of the fleets are harmed")
    print(*scoreboard.lines(), *(f"Failed: {text}" for text in failures), sep="\n")
    print(f"To examine a seed, run `{COMMAND} replay SEED --mix {args.mix}`.")
    return 1 if failures else 0


def replay(args: argparse.Namespace) -> int:
    case = generate(args.seed, MIXES[args.mix])
    print(source(case))
    measures = confirmed(case, args.seed)
    for (limit, where), value in measures.items():
        print(f"{limit.text.format(value)} ({where})" if where else limit.text.format(value))
    violation = violation_in(measures)
    print(f"Failed: {violation}" if violation else "Passed", flush=True)
    if violation and args.shrink:
        case, violation = shrink(case, violation, args.seed)
        print(f"The smallest case: {source(case)}\n{violation}")
    return 1 if violation else 0


def main() -> int:
    parser = argparse.ArgumentParser(COMMAND, description=__doc__)
    commands = parser.add_subparsers(required=True)
    searching = commands.add_parser("search", help="run the ordinary situations and new seeds, and score them")
    searching.set_defaults(command=search)
    searching.add_argument("--seeds", type=int, default=1000, help="how many seeds to try (default: 1000)")
    searching.add_argument(
        "--start", type=int, default=secrets.randbelow(10**9), help="the first seed (default: random)"
    )
    replaying = commands.add_parser("replay", help="run one seed, and print what it measures")
    replaying.set_defaults(command=replay)
    replaying.add_argument("seed", type=int)
    replaying.add_argument("--shrink", action="store_true", help="simplify the case for as long as it fails")
    for command in (searching, replaying):
        command.add_argument("--mix", choices=MIXES, default="usual", help="the mix of fleets (default: usual)")
    args = parser.parse_args()
    clock.install()
    return args.command(args)


if __name__ == "__main__":
    sys.exit(main())
