"""The proxies that have left the catalog, and may still have calls. Pure."""

from functools import cached_property

from raftstate.state.hosts import Hosts
from raftstate.state.recent import RemovedProxy
from raftstate.state.removed_proxies import draining_proxies
from raftstate.state.store import Store


class RemovedProxies:
    """Those whose drain time has not ended at ``now``, a Unix time."""

    def __init__(self, store: Store, now: float) -> None:
        self._store = store
        self.by_node: dict[str, list[RemovedProxy]] = {}
        for proxy in draining_proxies(store, now * 1e6):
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
