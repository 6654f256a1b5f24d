"""The handler context for a token that cannot read everything: the same data, filtered by its permissions."""

from collections.abc import Iterator, Mapping
from functools import cached_property
from typing import Any, override

from node.agent.local import LocalCheck, LocalService, LocalState
from node.api.http.requests.context import Context, LocalReads
from node.backend.acl.reading import FilteredBackend, Reader
from node.observability.traffic.view import MeshView, service_modes
from raftstate.model.rows.catalog import Check
from raftstate.model.values.clusters import split_qualified_name


class FilteredContext(Context):
    """A context that exposes only what the request's token may read."""

    reader: Reader

    def __init__(self, ctx: Context, reader: Reader) -> None:
        self.__dict__ = ctx.__dict__.copy()
        del self.local, self.mesh  # few requests need them
        self._all_traffic = ctx.mesh
        self.reader = reader
        if ctx.link is None:  # another datacenter filters its results itself
            self.backend = FilteredBackend(ctx.unfiltered, reader)

    @cached_property
    @override
    def local(self) -> LocalReads:  # type: ignore[override]
        return FilteredLocalState(self.agent.local, self.reader)

    @cached_property
    @override
    def mesh(self) -> MeshView:  # type: ignore[override]
        return FilteredTraffic(self._all_traffic, self.reader)


class _FilteredItems[T: LocalService | LocalCheck](Mapping[str, T]):
    """The services or checks of this node that a token may read.

    Unlike in the catalog, a service and its checks need no ``node:read``.
    """

    def __init__(self, items: Mapping[str, T], reader: Reader) -> None:
        self._all = items
        self._reader = reader

    def _may_read(self, item: T) -> bool:
        row = item.row
        if not isinstance(row, Check):
            return self._reader.can_read("service", row.service)
        if row.service_name:
            return self._reader.can_read("service", row.service_name)
        return self._reader.can_read("node", row.node)

    @override
    def __getitem__(self, id: str) -> T:
        item = self._all[id]
        if not self._may_read(item):
            raise KeyError(id)
        return item

    @override
    def __iter__(self) -> Iterator[str]:
        return (id for id, item in self._all.items() if self._may_read(item))

    @override
    def __len__(self) -> int:
        return sum(1 for _ in self)


class FilteredLocalState:
    """See `node.api.http.requests.context.LocalReads`."""

    def __init__(self, local: LocalState, reader: Reader) -> None:
        self._local = local
        self.services: Mapping[str, LocalService] = _FilteredItems(local.services, reader)
        self.checks: Mapping[str, LocalCheck] = _FilteredItems(local.checks, reader)

    def health(self, service_id: str) -> tuple[str, list[Check]]:
        """Return a service's status on this node and the checks that determine it, node checks included."""
        return self._local.health(service_id) if service_id in self.services else self._local.health("")


class FilteredTraffic(MeshView):
    """The traffic of the mesh between services that a token may read."""

    def __init__(self, unfiltered: MeshView, reader: Reader) -> None:
        self._unfiltered = unfiltered
        self._reader = reader

    @override
    async def read(self, min_index: int = 0, wait_s: float = 0.0) -> tuple[int, dict[str, Any]]:
        """See MeshView.read."""
        index, value = await self._unfiltered.read(min_index, wait_s)
        if wait_s:
            await self._reader.refresh()
        visible = {
            "Pairs": [
                self._without_hidden_node(row, "FailedOn")
                for row in value["Pairs"]
                if self._may_read_pair(row["Source"], row["Destination"])
            ],
            "Sidecars": [
                self._sidecar(row)
                for row in value["Sidecars"]
                if self._may_read("node", row["Node"]) and self._may_read("service", row["Service"])
            ],
            "Silent": [node for node in value["Silent"] if self._may_read("node", node)],
            "Late": self._late_nodes(value),
            "Egress": [row for row in value.get("Egress", ()) if self._may_read("service", row["Source"])],
            "Latencies": [row for row in value.get("Latencies", ()) if self._may_read_pair(row["Service"])],
            "KubernetesServices": [
                row for row in value.get("KubernetesServices", ()) if self._may_read("service", row["Name"])
            ],
            "DeniedLookups": value.get("DeniedLookups", []) if self._reader.can_read_all("service", "node") else [],
            "FailingJobs": [row for row in value.get("FailingJobs", ()) if self._may_read("node", row["Node"])],
            "Processes": [
                row
                for row in value.get("Processes", ())
                if self._may_read("node", row["Node"])
                and self._may_read("service", *filter(None, [row["Process"].get("Service")]))
            ],
            "LossyLinks": [
                row for row in value.get("LossyLinks", ()) if self._may_read("node", row["Node"], row["Server"])
            ],
            "TrustingNodes": [node for node in value.get("TrustingNodes", ()) if self._may_read("node", node)],
            "ExpiringTokens": [
                row
                for row in value.get("ExpiringTokens", ())
                if self._may_read("node", row["Node"])
                and (not row["Service"] or self._may_read("service", row["Service"]))
            ],
            "UnappliedSettings": [
                row for row in value.get("UnappliedSettings", ()) if self._may_read("node", row["Node"])
            ],
            "OwnSettings": [row for row in value.get("OwnSettings", ()) if self._may_read("node", row["Node"])],
            "DifferingSettings": [
                row for row in value.get("DifferingSettings", ()) if self._may_read("node", row["Node"])
            ],
        }
        self.filtered = any(len(rows) < len(value.get(name, ())) for name, rows in visible.items())
        of_readable_services = [row for row in value["Sidecars"] if self._may_read("service", row["Service"])]
        return index, value | visible | service_modes(of_readable_services)

    @property
    @override
    def is_fresh(self) -> bool:
        """See MeshView.is_fresh."""
        return self._unfiltered.is_fresh

    def _may_read_pair(self, *names: str) -> bool:
        """Whether both services are readable. ``web@dc2`` also needs the permission for ``web``."""
        return self._may_read("service", *names, *(split_qualified_name(name)[0] for name in names))

    def _late_nodes(self, value: Mapping[str, Any]) -> list[str]:
        """A token learns that a rate of its own service is missing, even if it cannot read the node."""
        late = value.get("Late", ())
        named = [node for node in late if self._may_read("node", node)]
        hidden = set(late).difference(named)
        if any(row["Node"] in hidden and self._may_read("service", row["Service"]) for row in value["Sidecars"]):
            named.append("a node that the token cannot read")
        return named

    def _without_hidden_node(self, row: dict[str, Any], field: str) -> dict[str, Any]:
        node = row.get(field)
        return row | {field: ""} if node and not self._may_read("node", node) else row

    def _sidecar(self, row: dict[str, Any]) -> dict[str, Any]:
        """Return the visible part of a sidecar's state.

        Its failures and dependencies may name any service, node or entry, so only unrestricted tokens see them.
        """
        ejected = [item for item in row["LeftOut"] if self._may_read("service", item["Service"])]
        visible = row | {"LeftOut": [self._without_hidden_node(item, "Node") for item in ejected]}
        is_unrestricted = self._reader.can_read_all("service", "node") and self._reader.can_read("mesh", "")
        return visible if is_unrestricted else visible | {"Observations": None, "Dependencies": None}

    def _may_read(self, resource: str, *names: str) -> bool:
        return all(self._reader.can_read(resource, name) for name in names)
