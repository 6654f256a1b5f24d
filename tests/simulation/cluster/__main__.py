"""Simulate whole clusters: search for seeds that violate an invariant, or replay one."""

import argparse
import itertools
import os
import secrets
import sys
import tempfile
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import partial
from time import monotonic as real_clock

from tests.simulation.cluster import program
from tests.simulation.cluster.history import Outcome
from tests.simulation.cluster.installations import WAYS
from tests.simulation.cluster.plan import HOST_EVENTS, Plan, Step, Target, covering_seeds, generate
from tests.simulation.cluster.search import COMMAND, SimulationFailed, report, run, shrink, summary

ENVIRONMENT = {"PYTHONHASHSEED": "0", "TZ": "UTC"}
DETAILS_MAX = 400


def search(args: argparse.Namespace, attempt: Callable[[Plan], Outcome]) -> int:
    started_at = real_clock()
    failures = 0
    count = 0
    for seed in _seeds(args):
        count += 1
        failures += not _passes(generate(seed), args, attempt)
        if failures and not args.keep_going:
            break
    elapsed_s = real_clock() - started_at
    print(f"{count} seeds, {failures} failed, in {elapsed_s:.0f} s ({_used_cpu_s():.0f} s of CPU)")
    return 1 if failures else 0


def _seeds(args: argparse.Namespace) -> Iterable[int]:
    if args.cover:
        return covering_seeds()
    if args.only:
        return args.only
    if args.seeds:
        return range(args.start, args.start + args.seeds)
    clock, minutes = (_used_cpu_s, args.cpu_minutes) if args.cpu_minutes else (real_clock, args.minutes)
    deadline = clock() + 60 * minutes
    return itertools.takewhile(lambda seed: clock() < deadline, itertools.count(args.start))


def _used_cpu_s() -> float:
    return os.times().children_user + os.times().children_system


def _passes(plan: Plan, args: argparse.Namespace, attempt: Callable[[Plan], Outcome]) -> bool:
    cpu_s = _used_cpu_s()
    try:
        outcome = attempt(plan)
    except SimulationFailed as error:
        print(error, flush=True)
        return False
    line = f"{summary(outcome)} in {_used_cpu_s() - cpu_s:.0f} s of CPU"
    if not outcome.violation:
        print(line, flush=True)
    elif args.keep_going:
        print(f"{line}: {' '.join(outcome.violation.details.split())[-DETAILS_MAX:]}", flush=True)
    else:
        print(line, flush=True)
        print(report(shrink(outcome, attempt)))
    return not outcome.violation


def replay(args: argparse.Namespace, attempt: Callable[[Plan], Outcome]) -> int:
    plan = generate(args.seed)
    if args.steps is not None:
        plan = replace(plan, steps=tuple(args.steps))
    outcome = attempt(plan)
    if outcome.violation and args.shrink:
        outcome = shrink(outcome, attempt)
    print(*outcome.log, summary(outcome), sep="\n")
    if outcome.violation:
        print(report(outcome))
    return 1 if outcome.violation else 0


def ways(args: argparse.Namespace, attempt: Callable[[Plan], Outcome]) -> int:
    steps = tuple(Step(event, Target.AGENT, 1) for event in HOST_EVENTS)
    plan = replace(generate(1), servers=1, agents=1, client_pause_s=20, heartbeat_s=0.15, steps=steps)
    plan = replace(plan, instances=1, is_finalized=True)
    failures = 0
    for name in args.way or WAYS:
        outcome = attempt(replace(plan, installation=WAYS[name]))
        print(*(f"{name}: {line.split(maxsplit=1)[1]}" for line in outcome.story), summary(outcome), sep="\n")
        if outcome.violation:
            failures += 1
            print(*outcome.log, outcome.violation.details, sep="\n")
    return 1 if failures else 0


def parse_arguments(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(COMMAND, description=__doc__)
    commands = parser.add_subparsers(required=True)
    searching = commands.add_parser("search", help="try seeds until one fails, and shorten its steps")
    searching.set_defaults(command=search)
    searching.add_argument(
        "--start", type=int, default=secrets.randbelow(10**9), help="the first seed (default: random)"
    )
    searching.add_argument("--keep-going", action="store_true", help="print one line for a failure, and go on")
    limit = searching.add_mutually_exclusive_group()
    limit.add_argument("--minutes", type=float, default=10, help="how long to search (default: 10)")
    limit.add_argument("--cpu-minutes", type=float, help="how much CPU time to use")
    limit.add_argument("--only", type=int, nargs="+", metavar="SEED", help="try these seeds")
    limit.add_argument("--seeds", type=int, help="how many seeds to try")
    limit.add_argument("--cover", action="store_true", help="try a few fixed seeds that have every kind of step")
    replaying = commands.add_parser("replay", help="run one seed, and print the logs of all its processes")
    replaying.set_defaults(command=replay)
    replaying.add_argument("seed", type=int)
    replaying.add_argument(
        "--steps", type=Step.parse, nargs="*", help="ACTION:TARGET:NUMBER, instead of the seed's own"
    )
    replaying.add_argument("--shrink", action="store_true", help="shorten the steps if they fail")
    starting = commands.add_parser("ways", help="take each way to start a node through each event in a host's life")
    starting.set_defaults(command=ways)
    starting.add_argument("--way", choices=WAYS, action="append", help="only this one; may be repeated")
    return parser.parse_args(arguments)


def fix_environment() -> None:
    """Start this program again, unless it has the environment in which histories repeat."""
    if not ENVIRONMENT.items() <= os.environ.items():
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], os.environ | ENVIRONMENT)


def scratch_directory() -> tempfile.TemporaryDirectory[str]:
    """Call this before loading Lictor, which replaces the entropy for the directory's name."""
    # Not in $TMPDIR: paths end up in log entries, whose sizes must not differ between machines.
    return tempfile.TemporaryDirectory(prefix="lictor-simulation-", dir="/tmp")


def main(prepare: Callable[[], None] = lambda: None) -> int:
    fix_environment()
    args = parse_arguments(sys.argv[1:])
    with scratch_directory() as scratch:
        program.load()
        prepare()
        return args.command(args, partial(run, scratch=scratch))


if __name__ == "__main__":
    sys.exit(main())
