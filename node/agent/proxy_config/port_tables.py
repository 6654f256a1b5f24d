"""Watches the port tables of the services that one upstream may reach, in any cluster."""

from collections.abc import Collection
from typing import NamedTuple

from msgspec.structs import replace

from node.backend.selection.listed_instances import declared_ports, instances_query
from node.backend.selection.peer_plans import exports_by_name
from node.backend.state_reads.live_views import View, ViewSet
from raftstate.model.rows.port_table import PortTable
from raftstate.model.values.clusters import peer_of, split_service_key
from raftstate.model.values.name_case import name_key


class _Views(NamedTuple):
    stored: View
    proxies: View


class PortTableFeed:
    """Services are identified by `service_key`."""

    def __init__(self, view_set: ViewSet) -> None:
        self._view_set = view_set
        self._views: dict[str, _Views] = {}

    def watch(self, services: Collection[str]) -> None:
        """Watch exactly these services."""
        for key in services:
            if key not in self._views:
                self._views[key] = self._acquire(*split_service_key(key))
        for key in self._views.keys() - set(services):
            for view in self._views.pop(key):
                self._view_set.release(view)

    def is_loaded(self, key: str) -> bool:
        """Whether a watched service's table is complete."""
        return all(view.is_loaded for view in self._views[key])

    def table(self, key: str) -> PortTable:
        """Return a watched service's table.

        It includes the ports of the service's sidecars, so that it never lags behind the endpoints.
        """
        stored, proxies = self._views[key]
        table = _stored_table(stored, key).including(declared_ports(proxies))
        return replace(table, has_instances=table.has_instances or bool(proxies.rows))

    def _acquire(self, service: str, cluster: str) -> _Views:
        acquire = self._view_set.acquire
        params = {"service": service}
        proxies = acquire(instances_query(cluster), params, cluster=cluster)
        if peer_of(cluster):
            return _Views(acquire("peering.exports", cluster=cluster), proxies)
        return _Views(acquire("catalog.ports", params, cluster=cluster), proxies)


def _stored_table(view: View, key: str) -> PortTable:
    service, cluster = split_service_key(key)
    if not peer_of(cluster):
        return next(iter(view.typed(PortTable)), PortTable())
    export = exports_by_name(view).get(name_key(service))
    return export.ports if export is not None else PortTable()
