"""Compare the transparent proxy with a declared upstream.

    python -m benchmarks.transparent [--seconds 1.5] [--rounds 3]

wrk calls nginx through two sidecars: once on the host's network through a declared upstream, and once by name, with
both apps under ``lictor connect -transparent``. The two alternate, with kept-alive and with new connections.
The CPU time is that of both sidecars and their namespace keepers, and the median of the rounds is shown. The first
call to a service is timed by curl, from before the DNS query to the end of the response.

Needs root for the test host, which is a network namespace; and curl, nginx and wrk. The sidecars run unprivileged.
"""

from __future__ import annotations

import argparse
import re
import shlex
import statistics
from dataclasses import dataclass

from benchmarks.cpu_time import cpu_s
from benchmarks.data_plane import is_compiled
from tests.hosts.cluster import host_cluster
from tests.hosts.users import NOBODY, SHELL, Sidecar, User

CONNECTIONS = 32
FIRST_CALLS = 5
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

    def cpu_us(self, options: str, seconds: float) -> float:
        """Run wrk, and return the CPU time of Lictor's processes for each request."""
        processes = (*self.client.processes(), *self.server.processes())
        pids = [process.pid for process in processes if "-m" in process.cmdline()[:3]]
        before = cpu_s(pids)
        # wrk accepts only whole seconds, but prints its results when it is interrupted.
        wrk = f"timeout -s INT {seconds:g} wrk -t1 -c{CONNECTIONS} -d1h --timeout 10s {options} {self.url}"
        _, output = self.client.run(wrk)
        used = cpu_s(pids) - before
        found = re.search(r"(\d+) requests in", output)
        if found is None or not int(found[1]) or "Non-2xx" in output or "Socket errors" in output:
            raise SystemExit(f"wrk failed at {self.url}:\n{output}")
        return used / int(found[1]) * 1e6


def start_server(user: User, name: str, *flags: str) -> Sidecar:
    """Start nginx behind a sidecar."""
    (user.home / f"{name}.conf").write_text(NGINX.format(name=name, port=PORT, body="x" * 1024))
    user.register(name, PORT, Check={"TCP": f"127.0.0.1:{PORT}", "Interval": "1s"})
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


def main() -> None:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=1.5)
    parser.add_argument("--rounds", type=int, default=3)
    options = parser.parse_args()
    with host_cluster(servers=1, clients=0) as cluster:
        cluster.start()
        user = User(cluster, "server-1", NOBODY)
        cluster.wait_ready()
        declared = Pair(
            start_client(user, "declared", "-upstreams", "api"), start_server(user, "api"), "http://$API_ADDR/"
        )
        transparent = Pair(
            start_client(user, "transparent", "-transparent"),
            start_server(user, "private", "-transparent"),
            "http://private.service.consul/",
        )
        others = {
            f"other{number}": start_server(user, f"other{number}", "-transparent") for number in range(1, FIRST_CALLS)
        }
        for sidecar in (declared.client, declared.server, transparent.client, transparent.server, *others.values()):
            sidecar.wait_for()
        user.wait_healthy("api", "private", *others)

        print(f"{'Compiled' if is_compiled() else 'Plain Python'} proxy, TCP, {CONNECTIONS} connections")
        urls = [f"http://{name}.service.consul/" for name in ("private", *others)]
        first = [call_ms(transparent.client, url) for url in urls]
        print(f"first call to a service: median {statistics.median(first):.1f} ms, slowest {max(first):.1f} ms")
        print(f"first call through a declared upstream: {call_ms(declared.client, declared.url):.1f} ms")
        print(f"later calls by name: {statistics.median(call_ms(transparent.client, url) for url in urls):.1f} ms")
        for sidecar in others.values():
            sidecar.process.terminate()
        for sidecar in others.values():
            sidecar.process.wait()

        print(f"{'CPU for each':<16}{'declared':>12}{'transparent':>14}{'ratio':>8}")
        for load, flags in LOADS.items():
            rounds = [
                [pair.cpu_us(flags, seconds) for pair in (declared, transparent)]
                for seconds in (0.3, *[options.seconds] * options.rounds)
            ][1:]  # the first is a warm-up
            before, after = map(statistics.median, zip(*rounds, strict=True))
            print(f"{load:<16}{before:>9.1f} µs{after:>11.1f} µs{after / before:>8.2f}")


if __name__ == "__main__":
    main()
