"""Kill, pause, partition, restart and resize simulated nodes and hosts, and check that every view tells the truth."""

import argparse
import secrets
import sys
from dataclasses import replace
from functools import partial

from tests.simulation.cluster import program
from tests.simulation.cluster.__main__ import fix_environment, scratch_directory
from tests.simulation.cluster.plan import generate
from tests.simulation.cluster.search import run
from tests.simulation.views.cluster import play

COMMAND = "python -m tests.simulation.views"
SEEDS_PER_CLUSTER = 10
STORY_LINES = 8


def trust_stale_checks() -> None:
    from node.observability.liveness.verdict import NodeState, Verdict

    Verdict.state_of = lambda verdict, node: NodeState.FAILED if node in verdict.failed else NodeState.ALIVE


def passes(seeds: range, scratch: str, *, prints_log: bool) -> bool:
    plan = generate(seeds[0])
    plan = replace(plan, servers=max(3, plan.servers), agents=2, heartbeat_s=0.15, steps=())
    outcome = run(plan, scratch, partial(play, seeds))
    if prints_log:
        print(*outcome.log, sep="\n")
    shape = f"{plan.installation.__name__}, {plan.servers} servers, {outcome.simulated_s:.0f} s"
    print(f"seeds {seeds[0]} to {seeds[-1]}: {'FAILED' if outcome.violation else 'ok'} ({shape})", flush=True)
    if outcome.violation:
        print(*outcome.story[-STORY_LINES:], outcome.violation.details, sep="\n")
        print(f"To replay it: {COMMAND} --start {seeds[0]} --seeds {len(seeds)} --log", flush=True)
    return not outcome.violation


def main() -> int:
    fix_environment()
    parser = argparse.ArgumentParser(COMMAND, description=__doc__)
    parser.add_argument(
        "--start", type=int, default=secrets.randbelow(10**9), help="the first seed (default: random)"
    )
    parser.add_argument("--seeds", type=int, default=20, help="how many seeds to try (default: 20)")
    parser.add_argument("--log", action="store_true", help="print the logs of all processes")
    parser.add_argument("--planted", action="store_true", help="plant a bug: trust the checks even without a leader")
    args = parser.parse_args()
    seeds = range(args.start, args.start + args.seeds)
    batches = [seeds[n : n + SEEDS_PER_CLUSTER] for n in range(0, len(seeds), SEEDS_PER_CLUSTER)]
    with scratch_directory() as scratch:
        program.load()
        # The simulation has neither the namespaces nor the UDP with which lictor check examines its own host.
        check = sys.modules["cli.commands.check.command"]
        check._is_local = lambda api: False
        check.transparent_proxy = lambda required: ()
        if args.planted:
            trust_stale_checks()
        failures = sum(not passes(batch, scratch, prints_log=args.log) for batch in batches)
    print(f"{len(seeds)} seeds on {len(batches)} clusters, {failures} failed")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
