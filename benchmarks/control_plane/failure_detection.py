"""Measure how long a dead agent's node stays healthy, with a normal leader and with one that stalls repeatedly.

    python -m benchmarks.control_plane.failure_detection [--rounds 3] [--baseline PROGRAM]

A stall holds the leader's event loop, as a blocked write to a log does. It is too short to cause an election.
"""

import argparse
import sys
import time
from contextlib import ExitStack
from pathlib import Path
from statistics import median

from benchmarks.control_plane.failover import running_cluster
from cli.local.cluster.supervisor import Supervisor

AGENT = "client-1"
STALL_S = 1.2
STALL_INTERVAL_S = 4.0
PATIENCE_S = 30.0
POLL_S = 0.1
LEADERS = {"normal leader": False, "stalling leader": True}


def _is_healthy(cluster: Supervisor, server: str) -> bool:
    checks = cluster.api(server, 10.0).get(f"/v1/health/node/{AGENT}?stale").json()
    return any(check["CheckID"] == "serfHealth" and check["Status"] == "passing" for check in checks)


def detection_s(cluster: Supervisor, *, stalls: bool) -> float:
    """Kill the agent, and return the time until its node is critical, or `PATIENCE_S` if that takes longer."""
    cluster.start([AGENT])
    cluster.wait_ready(cluster.names, lambda line: None)
    leader = cluster.leader()
    follower = next(name for name in cluster.servers if name != leader)
    deadline = time.monotonic() + PATIENCE_S
    while not _is_healthy(cluster, follower):
        if time.monotonic() > deadline:
            raise TimeoutError(f"{AGENT} runs, but its node is not healthy")
        time.sleep(POLL_S)
    cluster.kill(AGENT)
    killed_at = time.monotonic()
    next_stall_at = killed_at
    while _is_healthy(cluster, follower) and time.monotonic() < killed_at + PATIENCE_S:
        if stalls and time.monotonic() >= next_stall_at:
            cluster.api(leader, 10.0).operator.stall(STALL_S)
            next_stall_at += STALL_INTERVAL_S
        time.sleep(POLL_S)
    return min(time.monotonic() - killed_at, PATIENCE_S)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--baseline", help="the program of another Lictor release")
    options = parser.parse_args()
    programs = {"Lictor": str(Path(sys.executable).with_name("lictor")), "baseline": options.baseline}
    with ExitStack() as stack:
        clusters = {name: stack.enter_context(running_cluster(path, 1)) for name, path in programs.items() if path}
        for leader, stalls in LEADERS.items():
            for name, cluster in clusters.items():
                time_s = median(detection_s(cluster, stalls=stalls) for _ in range(options.rounds))
                print(f"{leader:16} {name:9} {time_s:.1f} s{' or more' if time_s == PATIENCE_S else ''}", flush=True)


if __name__ == "__main__":
    main()
