"""Tracks recently changed rows, so that a watcher of a large service or catalog need not reread all of them."""

from collections import OrderedDict, deque
from collections.abc import Iterator
from itertools import islice, takewhile
from typing import NamedTuple

InstanceKey = tuple[str, str]
"""(node, instance id)"""

HISTORY_MAX = 1024
REMOVED_PROXIES_MAX = 10_000


class RemovedProxy(NamedTuple):
    """A proxy that has left the catalog."""

    node: str
    id: str
    service: str
    gateway: str
    """The kind of gateway; empty for a sidecar, or if the gateway was removed before its proxy."""
    address: str
    port: int
    at_us: int
    """The log time."""
    is_with_host: bool


class RecentKeys[K]:
    """The keys of the latest changes of one kind."""

    def __init__(self) -> None:
        self._keys: deque[K] = deque(maxlen=HISTORY_MAX)
        self.count = 0

    def record(self, key: K) -> None:
        """Record a change."""
        self.count += 1
        self._keys.append(key)

    def since(self, count: int) -> set[K] | None:
        """Return what has changed after the first ``count`` changes; None if that is no longer known."""
        change_count = self.count - count
        return None if change_count > len(self._keys) else set(islice(reversed(self._keys), change_count))


class RecentChanges:
    """Recent changes to the catalog and the revocations. No command reads them."""

    def __init__(self) -> None:
        self.instances = RecentKeys[InstanceKey]()
        """Instances whose row, checks or node have changed. An empty ID means every instance of the node."""
        self.names = RecentKeys[tuple[str, str]]()
        """(list, name): the changed entries of the lists ``nodes`` and ``services``."""
        self.checks = RecentKeys[tuple[str, str]]()
        self.revocations = RecentKeys[tuple[str, str, str]]()
        self.linked_revocations = RecentKeys[tuple[str, str, str, str]]()
        self._removed_proxies: OrderedDict[InstanceKey, RemovedProxy] = OrderedDict()

    def record_removal(self, proxy: RemovedProxy) -> None:
        """Remember a removed proxy. It stays here even if its command is rejected, or it registers again."""
        self._removed_proxies[proxy.node, proxy.id] = proxy
        self._removed_proxies.move_to_end((proxy.node, proxy.id))
        if len(self._removed_proxies) > REMOVED_PROXIES_MAX:
            self._removed_proxies.popitem(last=False)

    def removals_since(self, since_us: float) -> Iterator[RemovedProxy]:
        """Yield the proxies that were removed since a log time, the latest first."""
        return takewhile(lambda proxy: proxy.at_us >= since_us, reversed(self._removed_proxies.values()))

    def mark(self, index: int = 0) -> Mark:
        """Return the current position. ``index``: that of the store."""
        catalog = self.instances.count, self.names.count, self.checks.count
        return Mark(self, *catalog, self.revocations.count, self.linked_revocations.count, index)


class Mark(NamedTuple):
    """A position in one store's sequence of changes."""

    history: RecentChanges
    instances: int
    names: int
    checks: int
    revocations: int
    linked_revocations: int
    applied_index: int
