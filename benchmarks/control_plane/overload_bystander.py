"""The well-behaved client of `benchmarks.control_plane.overload`. It runs in its own process, apart from the greedy
clients."""

import select
import socket
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

from dnslib import DNSRecord

from benchmarks.control_plane.overload_site import Api
from raftstate.metrics import quantile

INTERVAL_S = 0.05


class Experience(NamedTuple):
    """What the bystander saw."""

    p99_ms: float
    """That of its slowest kind of request."""
    vault_p99_ms: float
    errors: int
    stall_ms: float
    """The most CPU that a node's main thread used while a trivial request waited: an upper bound for a slice."""


class Bystander(NamedTuple):
    """Renews the session of a lock, writes, resolves a name, and writes to Vault."""

    agent: Api
    dns_port: int
    vault: Api | None
    probed: dict[Api, int]
    """The process IDs of the nodes whose stalls are measured."""

    def lock(self) -> str:
        """Acquire the lock with a new session, and return that."""
        session: str = self.agent.insist("session/create", {"TTL": "10s", "LockDelay": "1ms"})["ID"]
        self.agent.insist(f"kv/bystander/lock?acquire={session}", 1, until=bool)
        return session

    def run(self, session: str, seconds: float) -> Experience:
        """Work for that long."""
        until = time.monotonic() + seconds
        actions: list[Callable[[], object]] = [
            lambda: self.vault and self.vault.call("secrets/shop", {"at": time.time()}),
            lambda: self.agent.call(f"session/renew/{session}", method="PUT"),
            lambda: self.agent.call("kv/bystander/value", time.time()),
            self._resolve,
        ]
        with ThreadPoolExecutor(len(actions) + len(self.probed)) as pool:
            stalls_ms = pool.map(
                lambda node: _stall_ms((node.host, self.dns_port), self.probed[node], until), self.probed
            )
            p99s_ms, errors = zip(*pool.map(lambda action: _repeat(action, until), actions), strict=True)
            return Experience(max(p99s_ms[1:]), p99s_ms[0], sum(errors), max(stalls_ms, default=0.0))

    def _resolve(self) -> None:
        response = DNSRecord.question("service-0.service.consul").send(self.agent.host, self.dns_port, timeout=5)
        if not DNSRecord.parse(response).rr:
            raise OSError("the name has no address")


def _repeat(action: Callable[[], object], until: float) -> tuple[float, int]:
    """Return an action's p99 in milliseconds and its errors. A delay also counts for the requests that it held up."""
    latencies_s = []
    errors = 0
    while (started_at := time.monotonic()) < until:
        try:
            action()
        except OSError:
            errors += 1
        latency_s = time.monotonic() - started_at
        latencies_s += [latency_s - missed * INTERVAL_S for missed in range(int(latency_s / INTERVAL_S) + 1)]
        time.sleep(max(0.0, INTERVAL_S - latency_s))
    return 1000 * quantile(sorted(latencies_s), 0.99), errors


def _stall_ms(address: tuple[str, int], pid: int, until: float) -> float:
    """Probe with a DNS query, because an HTTP request would also wait for its turn in the fair queue."""

    def used_ms() -> float:
        return int(Path(f"/proc/{pid}/schedstat").read_text().split()[0]) / 1e6

    longest_ms = 0.0
    query = DNSRecord.question("probe.invalid").pack()
    with socket.socket(type=socket.SOCK_DGRAM) as connection:
        connection.connect(address)
        while time.monotonic() < until:
            connection.sendall(query)
            before_ms = now_ms = used_ms()
            while not select.select([connection], [], [], 0.005)[0]:
                longest_ms = max(longest_ms, now_ms - before_ms)
                now_ms = used_ms()
            connection.recv(65536)
            time.sleep(0.02)
    return longest_ms
