"""The proxies that have left the catalog within the mesh's drain time. Callers may still be connected to them.

No command reads them, so they are in no table and no digest. A snapshot has them in its header.
"""

from collections.abc import Iterator
from operator import attrgetter

from raftstate.model.proxy.draining import drain_time_s
from raftstate.state.config_entries import StoredEntries
from raftstate.state.recent import RemovedProxy
from raftstate.state.store import Store

CLOSING_S = 1.0
"""How long callers take to close their connections after the drain time."""


def draining_proxies(store: Store, now_us: float) -> Iterator[RemovedProxy]:
    """Yield those whose drain time has not ended at ``now_us``, the latest first."""
    length_s = drain_time_s(StoredEntries(store).lookup("mesh", "mesh")) + CLOSING_S
    return store.recent.removals_since(now_us - length_s * 1e6)


def keep_removed_proxies(restored: Store, replaced: Store) -> None:
    """Keep them when a backup replaces the state, because that ends no call."""
    proxies = [proxy for store in (restored, replaced) for proxy in draining_proxies(store, store.clock_us)]
    for proxy in sorted(proxies, key=attrgetter("at_us")):
        restored.recent.record_removal(proxy)
