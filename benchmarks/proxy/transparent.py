"""Compare the transparent proxy with a declared upstream.

    python -m benchmarks.proxy.transparent [--limit 40] [--pairs 3] [--control] [--first-call]

wrk calls nginx through two sidecars: once on the host's network through a declared upstream, and once by name, with
both apps under ``lictor connect -transparent``. The CPU time is that of both sidecars and their namespace keepers.

The turns rotate through several pairs of sidecars, because a process's speed depends on its memory layout.
``--control`` uses declared upstreams on both sides.

First calls are timed by curl, from before the DNS query to the end of the response. A new sidecar's first call is
also the first that the server's sidecar receives. The further service is new too, and no other client calls it.
``--first-call`` measures only these calls.

Needs root for the test host, which is a network namespace; and curl, nginx and wrk. The sidecars run unprivileged.
"""

import argparse
import itertools
import re
import shlex
import signal
import statistics
import time
from contextlib import suppress
from dataclasses import dataclass
from operator import attrgetter

import psutil

from benchmarks.support import results, turns
from benchmarks.support.cpu_time import cpu_s
from cli.compiled import is_compiled
from tests.hosts.cluster import host_cluster, wait_until
from tests.hosts.users import NOBODY, SHELL, Sidecar, User

CONNECTIONS = 32
WARM_UP_REQUESTS = 1000
ROUND_REQUESTS_MIN = 4 * CONNECTIONS
TURN_S = 0.04
SETTLE_S = 0.01
"""Time for the requests in flight to finish after wrk is paused."""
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
CALLS = {
    "first call of a new sidecar": attrgetter("url"),
    "second call": attrgetter("url"),
    "first call to a further service": attrgetter("further_url"),
}


@dataclass
class Pair:
    """A client's and a server's sidecar, and the URL at which the client's app reaches the server.

    ``further`` is the sidecar of a second service that the client may call.
    """

    client: Sidecar
    server: Sidecar
    url: str
    further: Sidecar
    further_url: str


class Load:
    """A wrk process that is paused between rounds, so that they include neither its startup nor its DNS lookup."""

    def __init__(self, pair: Pair, options: str) -> None:
        self._client = pair.client
        processes = (*pair.client.processes(), *pair.server.processes())
        self._pids = [process.pid for process in processes if "-m" in process.cmdline()[:3]]
        self._client.begin(f"echo $$; exec wrk -t1 -c{CONNECTIONS} -d1h --timeout 60s {options} {pair.url}")
        wait_until(lambda: "\n" in self._client.output())
        self._wrk = psutil.Process(int(self._client.output().split()[0]))
        wait_until(lambda: self._requests() > WARM_UP_REQUESTS)
        self._wrk.suspend()

    def _requests(self) -> int:
        """wrk sends each request with one write(2); :meth:`stop` verifies that."""
        return int(self._wrk.io_counters().write_count)

    def turn(self) -> turns.Turn:
        """Run for a while, and return the CPU time of Lictor's processes."""
        used, requests = cpu_s(self._pids), self._requests()
        self._wrk.resume()
        time.sleep(TURN_S)
        wait_until(lambda: self._requests() > requests + ROUND_REQUESTS_MIN)
        self._wrk.suspend()
        time.sleep(SETTLE_S)
        return turns.Turn(self._requests() - requests, {turns.CPU: (cpu_s(self._pids) - used) * 1e6})

    def stop(self) -> None:
        """End wrk. Exits if a request has failed, or if wrk has completed fewer than were counted."""
        counted = self._requests()
        self._wrk.resume()
        with suppress(psutil.NoSuchProcess):
            while "requests in" not in self._client.output():  # only a signal that reaches its main thread ends it
                self._wrk.send_signal(signal.SIGINT)
                time.sleep(SETTLE_S)
        output = self._client.result()[1]
        found = re.search(r"(\d+) requests in", output)
        if found is None or int(found[1]) < counted - 2 * CONNECTIONS or re.search("Non-2xx|Socket errors", output):
            raise SystemExit(f"wrk failed after {counted} writes:\n{output}")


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
    """Start a client and its servers."""
    client, server, further, port = f"web{number}", f"api{number}", f"db{number}", PORT + 2 * number
    flags = ["-transparent"] if transparent else []
    url, further_url = (
        f"http://{name}.service.consul/" if transparent else f"http://${name.upper()}_ADDR/"
        for name in (server, further)
    )
    return Pair(
        start_client(user, client, *(flags or ["-upstreams", f"{server},{further}"])),
        start_server(user, server, port, *flags),
        url,
        start_server(user, further, port + 1, *flags),
        further_url,
    )


def first_calls(paths: dict[str, list[Pair]]) -> results.Figures:
    """Time each client's first calls, and print the median and the slowest for each path."""
    figures = {}
    print(f"{'Median (slowest)':<34}" + "".join(f"{path:>20}" for path in paths))
    for call, url_of in CALLS.items():
        groups = [[call_ms(pair.client, url_of(pair)) for pair in pairs] for pairs in paths.values()]
        cells = (f"{statistics.median(times):.1f} ms ({max(times):.1f})" for times in groups)
        print(f"{call:<34}" + "".join(f"{cell:>20}" for cell in cells), flush=True)
        figures[f"{call}, ms"] = dict(zip(paths, map(statistics.median, groups), strict=True))
    return figures


def _rotating(clients: list[Load]) -> turns.Side:
    cycle = itertools.cycle(clients)
    return lambda: next(cycle).turn()


def compare(paths: dict[str, list[Pair]], unit: str, limit_s: float) -> dict[str, float]:
    """Measure and print the CPU time of both paths."""
    clients = {path: [Load(pair, LOADS[unit]) for pair in pairs] for path, pairs in paths.items()}
    declared, other = paths
    row = turns.compare(unit, {path: _rotating(clients[path]) for path in paths}, [(other, declared)], limit_s)
    for load in itertools.chain(*clients.values()):
        load.stop()
    return row


def main() -> None:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    turns.add_option(parser)
    parser.add_argument("--pairs", type=int, default=3)
    parser.add_argument("--control", action="store_true")
    parser.add_argument("--first-call", action="store_true")
    results.add_option(parser)
    options = parser.parse_args()
    count, second = options.pairs, "control" if options.control else "transparent"
    with host_cluster(servers=1, clients=0) as cluster:
        cluster.start()
        user = User(cluster, "server-1", NOBODY)
        cluster.wait_ready()
        pairs = [start_pair(user, n, transparent=n >= count and not options.control) for n in range(2 * count)]
        for pair in pairs:
            for sidecar in (pair.client, pair.server, pair.further):
                sidecar.wait_for()
        user.wait_healthy(*(f"{name}{number}" for name in ("api", "db") for number in range(len(pairs))))
        paths = {"declared": pairs[:count], second: pairs[count:]}

        print(f"{'Compiled' if is_compiled() else 'Plain Python'} proxy, TCP, {CONNECTIONS} connections")
        figures = first_calls(paths)
        if not options.first_call:
            for unit in LOADS:
                figures[unit] = compare(paths, unit, options.limit)
    results.save(options.result, figures)


if __name__ == "__main__":
    main()
