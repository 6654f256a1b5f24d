"""The proxies that have left the catalog, and may still have calls. Pure.

Callers keep their connections to such a proxy for the mesh's drain time. Each server remembers the removals that it
has applied, so nothing more is replicated.
"""

from collections.abc import Iterator
from functools import cached_property

from raftstate.model.proxy.draining import drain_time_s
from raftstate.state.config_entries import StoredEntries
from raftstate.state.hosts import Hosts
from raftstate.state.recent import RemovedProxy
from raftstate.state.store import Store

CLOSING_S = 1.0
"""How long callers take to close their connections after the drain time."""


def has_recent_removals(store: Store, now: float) -> bool:
    """Whether a proxy was removed within the drain time before ``now``. Only the log has that, and no snapshot."""
    return any(_recent_removals(store, now))


def _recent_removals(store: Store, now: float) -> Iterator[RemovedProxy]:
    since_s = now - drain_time_s(StoredEntries(store).lookup("mesh", "mesh")) - CLOSING_S
    return store.recent.removals_since(since_s * 1e6)


class RemovedProxies:
    """Those whose drain time has not ended at ``now``, a Unix time."""

    def __init__(self, store: Store, now: float) -> None:
        self._store = store
        self.by_node: dict[str, list[RemovedProxy]] = {}
        for proxy in _recent_removals(store, now):
            if (proxy.node, proxy.id) not in store.services.rows:
                self.by_node.setdefault(proxy.node, []).append(proxy)

    def is_gone(self, proxy: RemovedProxy) -> bool:
        """Whether its host was expelled, which ends its calls, or another instance has taken its port."""
        services = self._store.services
        rows = [*services.by_address.get(proxy.address, {}).values()]
        for node in self._nodes_by_address.get(proxy.address, ()):
            rows += (row for row in services.by_node.get(node, {}).values() if not row.address)
        return proxy.node in self._expelled_nodes or any(row.port == proxy.port for row in rows)

    @cached_property
    def _nodes_by_address(self) -> dict[str, list[str]]:
        names: dict[str, list[str]] = {}
        for row in self._store.nodes.rows.values():
            names.setdefault(row.address, []).append(row.node)
        return names

    @cached_property
    def _expelled_nodes(self) -> set[str]:
        hosts = self._store.of(Hosts).rows.values()
        members = {name for host in hosts if not host.expelled_at for name in host.names}
        return {name for host in hosts if host.expelled_at for name in host.names} - members
