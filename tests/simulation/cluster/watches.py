"""Blocking queries on every host, which follow Consul's rules for the index, and must see the last change."""

import random
from collections.abc import Callable
from functools import partial
from typing import Any

from tests.simulation.cluster.hosts import Failed, Host
from tests.simulation.cluster.verdict import require
from tests.simulation.system.kernel import KERNEL, Thread, sleep

RETRY_S = 2.0
KEYS = "kv/watched/?recurse"
SUMMARIES: dict[str, Callable[[Any], object]] = {
    KEYS: lambda rows: [(row["Key"], row["Value"]) for row in rows or ()],
    "health/service/api?passing": lambda rows: sorted((row["Node"]["Address"], row["Service"]["ID"]) for row in rows),
    "catalog/service/plain?": lambda rows: sorted((row["Node"], row["ServicePort"]) for row in rows),
    "catalog/nodes?": lambda rows: sorted((row["Node"], row["Address"]) for row in rows),
}
"""The queries, and the part of each result that is compared."""


class Watches:
    def __init__(self) -> None:
        self._seen: dict[Host, dict[str, object]] = {}

    def start(self, host: Host) -> None:
        paths = (KEYS, random.choice([path for path in SUMMARIES if path != KEYS]))
        self._seen[host] = dict.fromkeys(paths)
        for path in paths:
            Thread(KERNEL.process, partial(self._watch, host, path, random.choice(("", "&stale"))))

    def _watch(self, host: Host, path: str, mode: str) -> None:
        index = 0
        while not host.is_retired:
            try:
                new_index, rows = host.watch(f"{path}{mode}", index)
            except Failed:
                sleep(RETRY_S)
                continue
            self._seen[host][path] = SUMMARIES[path](rows)
            index = new_index if new_index >= index else 0

    def change(self, host: Host) -> None:
        """Write and delete keys in quick succession."""
        for _ in range(random.randint(1, 3)):
            path = f"kv/watched/{random.randrange(2)}"
            if random.random() < 0.3:
                host.delete(path)
            else:
                host.put(path, KERNEL.now)

    def require_current(self, host: Host) -> None:
        for path, seen in self._seen.get(host, {}).items():
            actual = SUMMARIES[path](host.get(f"{path}&consistent"))
            require(seen == actual, f"the watch of {path} on {host.name} has seen {seen}, not {actual}")

    def require_fresh(self, host: Host) -> None:
        for path in self._seen.get(host, ()):
            actual = SUMMARIES[path](host.get(f"{path}&consistent"))
            cached = SUMMARIES[path](host.get(f"{path}&stale"))
            require(cached == actual, f"a stale read of {path} on {host.name} returns {cached}, not {actual}")
