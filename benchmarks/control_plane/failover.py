"""Measure for how long writes stop when the leader is killed, paused or partitioned.

    python -m benchmarks.control_plane.failover [--rounds 5] [--baseline PROGRAM]

Each follower gets a closed loop of durable writes. A one-way partition drops only what the leader would receive.
"""

import argparse
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

from benchmarks.control_plane.hand_over import SERVERS, Loop, gap_s
from benchmarks.support import results
from cli.local.cluster.layout import Layout, Plan, write_plan
from cli.local.cluster.ports import free_offset
from cli.local.cluster.supervisor import Supervisor

WRITES = 10
"""After this many more at each follower, the cluster counts as available."""
PATIENCE_S = 60.0
Action = Callable[[Supervisor, str], object]
FAULTS: dict[str, tuple[Action, Action]] = {
    "kill": (Supervisor.kill, lambda cluster, node: cluster.start([node])),
    "pause": (Supervisor.pause, Supervisor.resume),
    "partition": (lambda cluster, node: cluster.partition([node]), lambda cluster, _: cluster.heal()),
    "one-way": (lambda cluster, node: cluster.partition([node], one_way=True), lambda cluster, _: cluster.heal()),
}
"""Each fault, and its repair."""


@contextmanager
def running_cluster(program: str, clients: int = 0) -> Iterator[Supervisor]:
    """Run three servers, and some client agents."""
    with tempfile.TemporaryDirectory() as root:
        layout = Layout(Path(root) / "cluster")
        write_plan(layout, Plan(SERVERS, clients, free_offset(SERVERS, clients)))
        cluster = Supervisor(layout, [program])
        try:
            cluster.start(cluster.names)
            cluster.wait_ready(cluster.names, lambda line: None)
            yield cluster
        finally:
            cluster.stop(cluster.names)


def _await_writes(loops: list[Loop]) -> None:
    deadline = time.monotonic() + PATIENCE_S
    for loop in loops:
        target = len(loop.done_at) + WRITES
        while len(loop.done_at) < target:
            if time.monotonic() > deadline:
                raise TimeoutError(f"writes did not resume: {loop.failures[-1:]}")
            time.sleep(0.01)


def outage_s(cluster: Supervisor, fault: str) -> float:
    """Inject a fault into the leader, and return the longest time without a write."""
    inject, repair = FAULTS[fault]
    leader = cluster.leader()
    loops = [Loop(cluster.http_addr(name), name) for name in cluster.names if name != leader]
    for loop in loops:
        loop.start()
    _await_writes(loops)
    injected_at = time.perf_counter()
    inject(cluster, leader)
    _await_writes(loops)
    longest_s = gap_s(loops, injected_at, time.perf_counter())
    for loop in loops:
        loop.end()
    repair(cluster, leader)
    cluster.wait_ready(cluster.names, lambda line: None)
    time.sleep(1)  # a server that has just started does not vote
    return longest_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--baseline", help="the program of another Lictor release")
    results.add_option(parser)
    options = parser.parse_args()
    programs = {"Lictor": str(Path(sys.executable).with_name("lictor")), "baseline": options.baseline}
    figures: results.Figures = {}
    with ExitStack() as stack:
        clusters = {name: stack.enter_context(running_cluster(path)) for name, path in programs.items() if path}
        for fault in FAULTS:
            rounds = [[outage_s(cluster, fault) for cluster in clusters.values()] for _ in range(options.rounds)]
            for name, times in zip(clusters, zip(*rounds, strict=True), strict=True):
                print(f"{fault:10} {name:9} {median(times):.2f} s ({min(times):.2f} to {max(times):.2f})", flush=True)
                figures.setdefault(f"{fault}, s", {}).update(results.with_range(name, times))
    results.save(options.result, figures)


if __name__ == "__main__":
    main()
