"""Measure reads and blocking queries in another datacenter, beside Consul.

    python -m benchmarks.networks.federation [--round-trips-ms 0,40] [--reads 300] [--watchers 1000]

Each product runs two federated servers from the same configuration files, in network namespaces, with and without
ACLs. The client connects to the server of dc1 and reads the health of services of dc2, each with ten instances, in
a seeded random order. It polls URLs that it has read before, and also requests new ones, for which nothing is cached.
It then requests new URLs from a client agent, which adds a round trip between that agent and its server.

Reads alternate between the products in runs of ten, and with two probes of the network: one exchanges a single
packet, and the other as many bytes as a read does, over a bare TCP connection. Reads and exchanges are timed from
sending the request's bytes until the response arrives.

Needs root, and what ``tests/hosts`` needs. ``CONSUL_PROGRAM`` names Consul, unless it is on the PATH.
"""

import argparse
import contextlib
import ctypes
import http.client
import json
import os
import random
import re
import socket
import statistics
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path

import psutil

from benchmarks.support import results
from benchmarks.support.cpu_time import cpu_s
from proxy.net.descriptors import raise_limit
from tests.hosts.cluster import LICTOR, STARTS_S, wait_until
from tests.hosts.datacenters import AGENT_PORT, Datacenter, federation
from tests.support.system.hosts import DELAY_LINE

SERVICES = [f"web-{number:02}" for number in range(40)]
INSTANCES = 10
CLOSED_PORT = 9
READS_PER_RUN = 10
REQUEST_BYTES = 200
HEADER_BYTES = 66
"""Ethernet, IP and TCP headers of one packet."""
SETTLE_S = 3.0
"""How long the watchers' requests are given to reach dc2. Neither product reports that."""
_CLONE_NEWNET = 0x40000000


def path_of(service: str) -> str:
    return f"/v1/health/service/{service}?dc=dc2"


@contextlib.contextmanager
def on_host_of(datacenter: Datacenter) -> Iterator[None]:
    """Create this thread's sockets in a datacenter's network namespace."""
    libc = ctypes.CDLL(None, use_errno=True)
    with Path("/proc/thread-self/ns/net").open() as home, Path("/run/netns", datacenter.host.space).open() as target:
        if libc.setns(target.fileno(), _CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot enter the network namespace of {datacenter.name}")
        try:
            yield
        finally:
            libc.setns(home.fileno(), _CLONE_NEWNET)


@contextlib.contextmanager
def bare_connection(pair: Pair, response_bytes: int) -> Iterator[socket.socket]:
    """Yield a TCP connection from dc1 to dc2, on which each request gets a response of this size."""
    with on_host_of(pair.remote):
        listener = socket.create_server((pair.remote.host.address, 0))
    with listener, on_host_of(pair.local):
        client = socket.create_connection(listener.getsockname())
        server, _ = listener.accept()

    def serve() -> None:
        with server:
            server.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while server.recv(REQUEST_BYTES, socket.MSG_WAITALL):
                server.sendall(bytes(response_bytes))

    threading.Thread(target=serve, daemon=True).start()
    with client:
        yield client


class Pair:
    """Two federated servers of one product, and the measurements of reads through the first."""

    def __init__(self, label: str, local: Datacenter, remote: Datacenter, *, acl: bool) -> None:
        self.label, self.local, self.remote = label, local, remote
        self.headers = {"X-Consul-Token": self._read_only_token()} if acl else {}
        self.probes_ms: list[float] = []
        self.exchanges_ms: list[float] = []
        self._port = 8000
        local.start_agent()
        for service in SERVICES:
            for number in range(INSTANCES):
                self.register(service, number)

    def _read_only_token(self) -> str:
        rules = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
        policy = self.local.json("PUT", "acl/policy", {"Name": "read", "Rules": rules})
        token = self.local.json("PUT", "acl/token", {"Policies": [{"ID": policy["ID"]}]})
        # Consul replicates tokens and policies separately.
        wait_until(lambda: self.remote.accepts(token) and self.remote.status(f"acl/policy/{policy['ID']}") == 200)
        return str(token["SecretID"])

    def register(self, name: str, number: int) -> int:
        """Register an instance directly in dc2, with a port that none had before. Return the port."""
        self._port += 1
        service = {"Service": name, "Port": self._port}
        check = {"CheckID": name, "Name": name, "ServiceID": name, "Status": "passing"}
        body = {"Node": f"host-{number}", "Address": f"198.51.100.{number + 1}", "Service": service, "Check": check}
        self.remote.json("PUT", "catalog/register", body)
        return self._port

    def connect(self, port: int = 8500) -> http.client.HTTPConnection:
        connection = http.client.HTTPConnection("127.0.0.1", port, timeout=STARTS_S)
        with on_host_of(self.local):
            connection.connect()
        return connection

    def read(self, connection: http.client.HTTPConnection, path: str) -> tuple[float, str]:
        """Read a service once. Return the latency in milliseconds, and the index."""
        headers = "".join(f"{name}: {value}\r\n" for name, value in {"Host": "localhost", **self.headers}.items())
        request = f"GET {path} HTTP/1.1\r\n{headers}\r\n".encode()
        started_at = time.perf_counter()
        connection.sock.sendall(request)
        connection.sock.recv(1, socket.MSG_PEEK)
        latency_ms = (time.perf_counter() - started_at) * 1000
        response = http.client.HTTPResponse(connection.sock)
        response.begin()
        body = response.read()
        assert response.status == 200, body
        assert len(json.loads(body)) == INSTANCES, (self.label, body)
        return latency_ms, response.headers["X-Consul-Index"]

    def probe(self) -> None:
        """Record one round trip: the kernel of dc2 rejects a connection to a closed port."""
        with on_host_of(self.local), socket.socket() as sock:
            started_at = time.perf_counter()
            sock.connect_ex((self.remote.host.address, CLOSED_PORT))
            self.probes_ms.append((time.perf_counter() - started_at) * 1000)

    def exchange(self, connection: socket.socket, response_bytes: int) -> None:
        """Record one request and response on a `bare_connection`."""
        started_at = time.perf_counter()
        connection.sendall(bytes(REQUEST_BYTES))
        connection.recv(response_bytes, socket.MSG_WAITALL)
        self.exchanges_ms.append((time.perf_counter() - started_at) * 1000)

    def response_bytes(self, connection: http.client.HTTPConnection) -> int:
        """Return the TCP payload that dc2 sends for a read: the minimum over all services, without idle traffic."""
        sizes = []
        for service in SERVICES:
            before = self._link_counters()
            self.read(connection, path_of(service))
            after = self._link_counters()
            sizes.append(after[8] - before[8] - HEADER_BYTES * (after[9] - before[9]))
        return min(sizes)

    def _link_counters(self) -> list[int]:
        lines = Path(f"/proc/{self.remote.pid}/net/dev").read_text().splitlines()
        return next(list(map(int, line.partition(":")[2].split())) for line in lines if "eth0:" in line)

    def link_bytes(self) -> int:
        """Return the bytes that dc2 has sent to the network and received from it."""
        counters = self._link_counters()
        return counters[0] + counters[8]

    def remote_calls(self) -> int | None:
        """Return how many calls and streams dc2 has received over the link. Only Lictor reports that."""
        _, text = self.remote.request("GET", "agent/metrics?format=prometheus")
        counts = re.findall(r'^lictor_rpc_requests_total\{.*"remote.*\} (\d+)', text, re.MULTILINE)
        return sum(map(int, counts)) if counts else None

    def cpu_ms(self) -> tuple[float, float]:
        """Return the CPU time of the servers of dc1 and dc2."""
        return cpu_s([self.local.pid]) * 1000, cpu_s([self.remote.pid]) * 1000


def prioritize_the_network() -> None:
    """Run the programs that emulate the links in real time.

    A network carries a packet while its sender goes on computing. An emulator that is woken on the sender's processor
    would wait for it instead.
    """
    for process in psutil.Process().children(recursive=True):
        if DELAY_LINE in process.cmdline():
            os.sched_setscheduler(process.pid, os.SCHED_FIFO, os.sched_param(1))


def measure_reads(pairs: list[Pair], count: int) -> results.Figures:
    """Print the time that a read takes beyond one round trip, and the CPU time of both servers."""
    cpu_ms, runs = dict.fromkeys(pairs, 0.0), max(1, count // READS_PER_RUN)
    connections = {pair: pair.connect() for pair in pairs}
    agents = {pair: pair.connect(AGENT_PORT) for pair in pairs}
    for pair in pairs:  # Lictor closes a connection that does not start a request within seconds
        for connection in (connections[pair], agents[pair]):
            pair.read(connection, path_of(SERVICES[0]))
    sizes = {pair: pair.response_bytes(connections[pair]) for pair in pairs}
    polled_ms: dict[Pair, list[float]] = {pair: [] for pair in pairs}
    new_ms: dict[Pair, list[float]] = {pair: [] for pair in pairs}
    relayed_ms: dict[Pair, list[float]] = {pair: [] for pair in pairs}
    rng = random.Random(1)
    with contextlib.ExitStack() as stack:
        bare = {pair: stack.enter_context(bare_connection(pair, sizes[pair])) for pair in pairs}
        for run_number in range(runs):
            paths = [path_of(service) for service in rng.sample(SERVICES, READS_PER_RUN)]
            for pair in pairs:
                pair.probe()
                for _ in range(READS_PER_RUN):
                    pair.exchange(bare[pair], sizes[pair])
                before = sum(pair.cpu_ms())
                polled_ms[pair] += [pair.read(connections[pair], path)[0] for path in paths]
                new_ms[pair] += [pair.read(connections[pair], f"{path}&run={run_number}")[0] for path in paths]
                cpu_ms[pair] += sum(pair.cpu_ms()) - before
                relayed_ms[pair] += [pair.read(agents[pair], f"{path}&run={run_number}")[0] for path in paths]
    added = f"{'added: polled URL':>19}{'new URL':>9}{'via agent':>11}"
    print(f"{'':14}{'bytes':>7}{'packet':>8}{'bare TCP':>10}{added}{'CPU':>7}")
    figures: results.Figures = defaultdict(dict)
    for pair in pairs:
        samples = pair.probes_ms, pair.exchanges_ms, polled_ms[pair], new_ms[pair], relayed_ms[pair]
        packet, bare_ms, polled, new, relayed = map(statistics.median, samples)
        read_cpu_ms = cpu_ms[pair] / (2 * runs * READS_PER_RUN)
        print(
            f"{pair.label:14}{sizes[pair]:7}{packet:8.2f}{bare_ms:10.2f}{polled - bare_ms:19.2f}{new - bare_ms:9.2f}"
            f"{relayed - bare_ms:11.2f}{read_cpu_ms:7.2f}",
            flush=True,
        )
        for kind, latency_ms in (("polled", polled), ("new", new), ("via an agent", relayed)):
            figures[f"{kind}, added ms"][pair.label] = latency_ms - bare_ms
        figures["CPU ms"][pair.label] = read_cpu_ms
    return figures


def measure_watchers(pair: Pair, count: int, options: str) -> dict[str, float]:
    """Print the cost of starting blocking queries and delivering one change, including the link's idle traffic."""
    with contextlib.closing(pair.connect()) as connection:
        path = path_of(SERVICES[0])
        path = f"{path}{options}&index={pair.read(connection, path)[1]}&wait=9m"
    connections, calls_before = [], pair.remote_calls()
    bytes_before, cpu_before = pair.link_bytes(), pair.cpu_ms()
    for _ in range(count):
        connections.append(pair.connect())
        connections[-1].request("GET", path, headers=pair.headers)
    time.sleep(SETTLE_S)
    port = pair.register(SERVICES[0], 0)
    bodies = [connection.getresponse().read() for connection in connections]
    kib = (pair.link_bytes() - bytes_before) / 1024
    local_ms, remote_ms = (after - before for after, before in zip(pair.cpu_ms(), cpu_before, strict=True))
    for body in set(bodies):
        assert port in [row["Service"]["Port"] for row in json.loads(body)], "a response without the change"
    for connection in connections:
        connection.close()
    calls = "" if calls_before is None else (pair.remote_calls() or 0) - calls_before
    label = pair.label + options.replace("&", " ?")
    print(f"{label:26}{count:9}{calls:>11}{kib:13.0f}{local_ms:12.0f}{remote_ms:12.0f}", flush=True)
    return {"KiB": kib, "local CPU ms": local_ms, "remote CPU ms": remote_ms}


def run(round_trip_ms: float, reads: int, watchers: int) -> results.Figures:
    """Start all pairs with this distance between their datacenters, and measure them."""
    programs: dict[str, tuple[str, ...]] = {"Lictor": LICTOR}
    if consul := results.find_program("consul"):
        programs["Consul"] = (consul,)
    with contextlib.ExitStack() as stack:
        pairs = []
        for acl in (False, True):
            for name, program in programs.items():
                running = federation(program, ["dc1", "dc2"], round_trip_ms=round_trip_ms, acl=acl)
                pairs.append(Pair(f"{name}, ACLs" if acl else name, *stack.enter_context(running), acl=acl))
        prioritize_the_network()
        print(f"\nDatacenters {round_trip_ms:g} ms apart (medians in ms)")
        figures = {f"{round_trip_ms:g} ms: {row}": values for row, values in measure_reads(pairs, reads).items()}
        if watchers:
            print(f"{'':26}{'watchers':>9}{'new calls':>11}{'KiB on link':>13}{'CPU-ms dc1':>12}{'CPU-ms dc2':>12}")
            for pair in pairs:
                for count, options in ((watchers, ""), (watchers, "&cached"), (1, "")):
                    for what, value in measure_watchers(pair, count, options).items():
                        row = f"{'many' if count > 1 else 'one'} blocking{options}: {what}"
                        figures.setdefault(row, {})[pair.label] = value
    return figures


def main() -> None:
    """Measure and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--round-trips-ms", default="0,40", help="the watchers are measured at the first")
    parser.add_argument("--reads", type=int, default=300)
    parser.add_argument("--watchers", type=int, default=1000)
    results.add_option(parser)
    options = parser.parse_args()
    raise_limit()
    figures: results.Figures = {}
    for number, round_trip_ms in enumerate(options.round_trips_ms.split(",")):
        figures |= run(float(round_trip_ms), options.reads, 0 if number else options.watchers)
    results.save(options.result, figures, Consul=results.find_program("consul"))


if __name__ == "__main__":
    main()
