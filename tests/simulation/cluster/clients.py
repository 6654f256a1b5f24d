"""Clients that write, read and lock through every node, and check safety with each response."""

import itertools
import random
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial

from tests.simulation.cluster.hosts import Failed, Host
from tests.simulation.cluster.verdict import Invariant, violate
from tests.simulation.system.kernel import KERNEL, Thread, WaitQueue, sleep


class Clients:
    def __init__(self, pause_s: float) -> None:
        self.acknowledged: list[str] = []
        """The keys that were written. Each is written once."""
        self.locks_acquired = 0
        self._pause_s = pause_s
        self._hosts: list[Host] = []
        self._numbers = itertools.count()
        self._trust_domain = ""
        self._holders: list[str] = []
        self._is_suspended = False
        self._active = 0
        self._changed = WaitQueue()

    def run(self, host: Host) -> None:
        """Use a host's agent until the host is retired."""
        operations = (self.write, self.write, self.write, self._read, self._read, self._lock, self.identify)
        self._hosts.append(host)
        while not host.is_retired:
            self._attempt(random.choice(operations), host)
            sleep(random.expovariate(1 / self._pause_s))
        self._hosts.remove(host)

    def _attempt(self, operation: Callable[[Host], object], host: Host) -> None:
        self._changed.wait_for(lambda: not self._is_suspended)
        self._active += 1
        with suppress(Failed):
            operation(host)
        self._active -= 1
        self._changed.notify()

    def start_write(self, host: Host, wait_s: float) -> None:
        """Write in the background. Return the moment that this ends, or after ``wait_s``."""
        ended = threading.Event()

        def run() -> None:
            self._attempt(self.write, host)
            ended.set()

        if host in self._hosts:
            Thread(KERNEL.process, run)
            ended.wait(wait_s)

    def start_reads(self) -> None:
        """Read the last write through every host, in the background."""
        for host in self._hosts:
            Thread(KERNEL.process, partial(self._attempt, self._read_last, host))

    @contextmanager
    def suspended(self) -> Iterator[None]:
        self._is_suspended = True
        self._changed.wait_for(lambda: not self._active)
        yield
        self._is_suspended = False
        self._changed.notify()

    def write(self, host: Host) -> str:
        """Create a key. With check-and-set, a write that is applied again fails."""
        key = f"written/{next(self._numbers)}-{host.name}"
        path = f"kv/{key}" + random.choice(("", "?cas=0", "?cas=0", "?cas=0"))
        if not host.put(path, key):
            violate(Invariant.ONCE, f"{host.name} returns false for the only PUT /v1/{path}")
        self.acknowledged.append(key)
        return key

    def _read(self, host: Host) -> None:
        if self.acknowledged:
            self._read_key(host, random.choice((self.acknowledged[-1], random.choice(self.acknowledged))))

    def _read_last(self, host: Host) -> None:
        if self.acknowledged:
            self._read_key(host, self.acknowledged[-1])

    def _read_key(self, host: Host, key: str) -> None:
        query = random.choice(("raw", "raw", "raw&consistent"))
        value = host.get(f"kv/{key}?{query}")
        if value != key:
            self._report_loss(host, f"{host.name} returns {value} for {key}?{query}")

    def read_all(self, host: Host) -> None:
        expected = set(self.acknowledged)
        if lost := expected.difference(host.get("kv/written/?keys&consistent") or ()):
            self._report_loss(host, f"{host.name} lacks {len(lost)} of {len(expected)} keys, such as {min(lost)}")

    def _report_loss(self, host: Host, details: str) -> None:
        with suppress(Failed):
            self.identify(host)
        violate(Invariant.DURABILITY, details)

    def forget_cluster(self) -> None:
        """The operator has given up the data, and continues with a new cluster."""
        self.acknowledged = []
        self._trust_domain = ""

    def identify(self, host: Host) -> None:
        """Check that a host belongs to the same cluster as the others: each cluster has a random trust domain."""
        domain = host.get("connect/ca/roots?consistent")["TrustDomain"]
        self._trust_domain = self._trust_domain or domain
        if domain and domain != self._trust_domain:
            violate(Invariant.ONE_CLUSTER, f"{host.name} is in {domain}, but the cluster is {self._trust_domain}")

    def _lock(self, host: Host) -> None:
        session = host.put("session/create", {"TTL": "10s", "LockDelay": "1ms"})["ID"]
        if host.put(f"kv/lock?acquire={session}"):
            self.locks_acquired += 1
            self._holders.append(session)
            try:
                self._check_holders(host)
                sleep(random.uniform(0, 4))
            finally:
                self._holders.remove(session)
        host.put(f"session/destroy/{session}")

    def _check_holders(self, host: Host) -> None:
        """Of the sessions that have acquired the lock and not released it, all but one must have been invalidated."""
        holders = set(self._holders)
        if len(holders) > 1:
            valid = holders & {session["ID"] for session in host.get("session/list?consistent")}
            if len(valid) > 1:
                violate(Invariant.ONE_HOLDER, f"these sessions hold it: {', '.join(sorted(valid))}")
