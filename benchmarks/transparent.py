"""Compare the transparent proxy with a declared upstream.

    python -m benchmarks.transparent [--seconds 0.25] [--rounds 60] [--pairs 3]

wrk calls nginx through two sidecars: once on the host's network through a declared upstream, and once at a virtual
address, with both apps under ``lictor connect -transparent``. The CPU time is that of both sidecars and their
namespace keepers.

Each round measures both paths, in alternating order. The result is the median of the rounds' ratios, with its 95%
confidence interval. Rounds are short, because the machine's speed drifts. They rotate through several pairs of
sidecars, because a process's speed depends on its memory layout. ``--control`` uses declared upstreams on both sides.

The first call to a service is timed by curl, from before the DNS query to the end of the response.

Needs root for the test host, which is a network namespace; and curl, nginx and wrk. The sidecars run unprivileged.
"""

from __future__ import annotations

import argparse
import math
import re
import shlex
import statistics
from dataclasses import dataclass
from functools import cached_property

from benchmarks.cpu_time import cpu_s
from benchmarks.data_plane import is_compiled
from tests.hosts.cluster import host_cluster
from tests.hosts.users import NOBODY, SHELL, Sidecar, User

CONNECTIONS = 32
PORT = 8080
NGINX = """
daemon off; master_process off; pid {name}.pid; error_log /dev/null;
events {{ worker_connections 4096; }}
http {{
    access_log off; keepalive_requests 100000000;
    client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
    server {{ listen 127.0.0.1:{port} backlog=4096; return 200 "{body}"; }}
}}
"""
LOADS = {"request": "", "new connection": "-H 'Connection: close'"}


@dataclass
class Pair:
    """A client's and a server's sidecar, and the URL at which the client's app reaches the server."""

    client: Sidecar
    server: Sidecar
    url: str

    @cached_property
    def pids(self) -> list[int]:
        """The sidecars and their namespace keepers."""
        processes = (*self.client.processes(), *self.server.processes())
        return [process.pid for process in processes if "-m" in process.cmdline()[:3]]

    @cached_property
    def resolved_url(self) -> str:
        """The URL with an IP address. Otherwise each round would include a DNS lookup, on one path only."""
        address = self.client.run(f"curl -4fsS -o /dev/null -w '%{{remote_ip}}:%{{remote_port}}' {self.url}")[1]
        return f"http://{address}/"

    def cpu_us(self, options: str, seconds: float) -> float:
        """Run wrk, and return the CPU time of Lictor's processes for each request."""
        # wrk accepts only whole seconds, but prints its results when it is interrupted.
        wrk = f"timeout -s INT {seconds:g} wrk -t1 -c{CONNECTIONS} -d1h --timeout 10s {options} {self.resolved_url}"
        before = cpu_s(self.pids)
        _, output = self.client.run(wrk)
        used = cpu_s(self.pids) - before
        found = re.search(r"(\d+) requests in", output)
        if found is None or not int(found[1]) or "Non-2xx" in output or "Socket errors" in output:
            raise SystemExit(f"wrk failed at {self.url}:\n{output}")
        return used / int(found[1]) * 1e6


def start_server(user: User, name: str, port: int, *flags: str) -> Sidecar:
    """Start nginx behind a sidecar."""
    (user.home / f"{name}.conf").write_text(NGINX.format(name=name, port=port, body="x" * 1024))
    user.register(name, port, Check={"TCP": f"127.0.0.1:{port}", "Interval": "1s"})
    user.allow("*", name)
    return Sidecar(user, name, *flags, "--", "nginx", "-p", str(user.home), "-c", f"{name}.conf", "-e", "/dev/null")


def start_client(user: User, name: str, *flags: str) -> Sidecar:
    """Start a shell behind a sidecar."""
    user.register(name)
    return Sidecar(user, name, *flags, "--", *SHELL)


def call_ms(client: Sidecar, url: str) -> float:
    """Return how long one call takes."""
    code, output = client.run(f"curl -fsS -o /dev/null -w {shlex.quote('%{time_total}')} {url}")
    if code:
        raise SystemExit(f"curl failed at {url}: {output}")
    return float(output) * 1e3


def start_pair(user: User, number: int, *, transparent: bool) -> Pair:
    """Start a client and a server."""
    client, server, port = f"web{number}", f"api{number}", PORT + number
    if transparent:
        return Pair(
            start_client(user, client, "-transparent"),
            start_server(user, server, port, "-transparent"),
            f"http://{server}.service.consul/",
        )
    return Pair(
        start_client(user, client, "-upstreams", server),
        start_server(user, server, port),
        f"http://${server.upper()}_ADDR/",
    )


def compare(declared: list[Pair], others: list[Pair], flags: str, seconds: float, rounds: int) -> str:
    """Return the median CPU time of each path, and the median ratio with its confidence interval."""
    for pair in (*declared, *others):
        pair.cpu_us(flags, seconds)  # warm-up
    before: list[float] = []
    after: list[float] = []
    for number in range(rounds):
        turns = [(declared[number % len(declared)], before), (others[number // 2 % len(others)], after)]
        for pair, results in reversed(turns) if number % 2 else turns:
            results.append(pair.cpu_us(flags, seconds))
    ratios = sorted(ours / theirs for ours, theirs in zip(after, before, strict=True))
    rank = max(0, math.floor(rounds / 2 - 0.98 * math.sqrt(rounds)) - 1)  # the sign test's interval for a median
    return (
        f"{statistics.median(before):>9.1f} µs{statistics.median(after):>11.1f} µs{statistics.median(ratios):>8.3f}"
        f"  ({ratios[rank]:.3f} to {ratios[-1 - rank]:.3f})"
    )


def main() -> None:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=0.25)
    parser.add_argument("--rounds", type=int, default=60)
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--control", action="store_true")
    options = parser.parse_args()
    count, second = options.pairs, "control" if options.control else "transparent"
    with host_cluster(servers=1, clients=0) as cluster:
        cluster.start()
        user = User(cluster, "server-1", NOBODY)
        cluster.wait_ready()
        pairs = [start_pair(user, n, transparent=n >= count and not options.control) for n in range(2 * count)]
        for pair in pairs:
            pair.client.wait_for()
            pair.server.wait_for()
        user.wait_healthy(*(f"api{number}" for number in range(len(pairs))))
        declared, others = pairs[:count], pairs[count:]

        print(f"{'Compiled' if is_compiled() else 'Plain Python'} proxy, TCP, {CONNECTIONS} connections")
        for call in ("first", "second"):
            for path, group in (("declared", declared), (second, others)):
                times = [call_ms(pair.client, pair.url) for pair in group]
                print(f"{call} call, {path}: median {statistics.median(times):.1f} ms, slowest {max(times):.1f} ms")
        print(f"{'CPU for each':<16}{'declared':>12}{second:>14}{'ratio':>8}")
        for load, flags in LOADS.items():
            print(f"{load:<16}{compare(declared, others, flags, options.seconds, options.rounds)}", flush=True)


if __name__ == "__main__":
    main()
