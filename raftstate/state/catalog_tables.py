"""Catalog tables, indexed so that a query reads only the rows that it returns."""

from collections import Counter
from collections.abc import Iterable
from typing import Any, override

from raftstate.model.levels import without_unused_fields
from raftstate.model.proxy.transparent import REGISTERED_ADDRESS
from raftstate.model.rows.catalog import (
    ALL_GATEWAYS,
    KIND_CONNECT_PROXY,
    KIND_TYPICAL,
    Check,
    Node,
    ServiceInstance,
    serves_gateway,
)
from raftstate.model.rows.usage import usage_kind
from raftstate.model.values.name_case import Spellings, name_key
from raftstate.state.ordered_rows import OrderedRows
from raftstate.state.recent import InstanceKey, RecentChanges
from raftstate.state.table import Group, Table, UndoLog

CheckKey = tuple[str, str]
"""(node, check id)"""

INSTANCE_LIST = "service-places"
"""The watch key that changes when any instance is added, updated or removed.

Below feature level 5, an update changes it only with the service name or tags.
"""


class ByName(dict[str, dict[InstanceKey, ServiceInstance]]):
    """An index of instances by name. ``spellings`` looks up its names case-insensitively."""

    def __init__(self) -> None:
        super().__init__()
        self.spellings = Spellings()

    @override
    def __setitem__(self, name: str, rows: dict[InstanceKey, ServiceInstance]) -> None:
        super().__setitem__(name, rows)
        self.spellings.add(name)

    @override
    def __delitem__(self, name: str) -> None:
        super().__delitem__(name)
        self.spellings.remove(name)


class Nodes(Table[str, Node]):
    """Nodes by name."""

    name, row_type, keyed_by = "nodes", Node, "node"

    def __init__(self, undo_log: UndoLog, recent: RecentChanges | None = None) -> None:
        super().__init__(undo_log)
        self._recent = recent or RecentChanges()
        self.name_by_id: dict[str, str] = {}
        self.datacenters: dict[str, int] = {}
        """How many nodes name each datacenter."""
        self.spellings = Spellings()

    @override
    def reindex(self, key: str, old: Node | None, new: Node | None) -> None:
        self._recent.instances.record((key, ""))
        self._recent.names.record(("nodes", key))
        if old is not None and old.id:
            self.name_by_id.pop(old.id, None)
        if new is not None and new.id:
            self.name_by_id[new.id] = key
        if old is None:
            self.spellings.add(key)
        elif new is None:
            self.spellings.remove(key)
        self._count_datacenter(old, -1)
        self._count_datacenter(new, 1)

    def _count_datacenter(self, node: Node | None, difference: int) -> None:
        if node is None or not node.datacenter:
            return
        if count := self.datacenters.pop(node.datacenter, 0) + difference:
            self.datacenters[node.datacenter] = count


class Services(Table[InstanceKey, ServiceInstance]):
    """Service instances by (node, id)."""

    name, row_type, keyed_by = "services", ServiceInstance, "node id"

    def __init__(self, undo_log: UndoLog, recent: RecentChanges | None = None) -> None:
        super().__init__(undo_log)
        self._recent = recent or RecentChanges()
        self.by_node: dict[str, dict[InstanceKey, ServiceInstance]] = {}
        self.by_name = ByName()
        self.by_destination = ByName()
        """Mesh endpoints by service: proxies by their destination, and native instances."""
        self.spellings, self.destination_spellings = self.by_name.spellings, self.by_destination.spellings
        self.by_port: dict[int, dict[InstanceKey, ServiceInstance]] = {}
        """Only instances of Consul's "typical" kind, so no proxies or gateways."""
        self.by_id: dict[str, dict[InstanceKey, ServiceInstance]] = {}
        """Only instances of Consul's "typical" kind, so no proxies or gateways."""
        self.by_address: dict[str, dict[InstanceKey, ServiceInstance]] = {}
        """Instances with an address of their own."""
        self.gateways: dict[str, dict[InstanceKey, ServiceInstance]] = {}
        """Gateways by name."""
        self.dialed_directly: dict[str, dict[InstanceKey, ServiceInstance]] = {}
        """Proxies that are registered with ``DialedDirectly``, by their destination."""
        self.with_virtual_address: dict[str, dict[InstanceKey, ServiceInstance]] = {}
        """Instances and proxies with the tagged address ``virtual``, by their service in lower case."""
        self.declaring_ports: dict[str, dict[InstanceKey, ServiceInstance]] = {}
        """Instances and proxies with named ports, by their service in lower case."""
        self.tags: dict[str, dict[str, int]] = {}
        """How many instances of a service have each tag; services without tags are omitted."""
        self.kinds: Counter[str] = Counter()
        """How many instances have each `usage_kind`."""
        self.listing: tuple[int, dict[str, list[str]]] = (-1, {})
        """The cached result of ``catalog.service_names`` and its index. Only that query writes it."""

    @override
    def digest_input(self, key: InstanceKey, row: ServiceInstance) -> Any:
        return row if row.proxy is None else without_unused_fields(row)

    @override
    def groups(self, row: ServiceInstance) -> Iterable[Group[InstanceKey, ServiceInstance]]:
        typical = row.kind == KIND_TYPICAL
        return (
            (self.by_node, row.node),
            (self.by_name, row.service),
            (self.by_destination, destination_of(row)),
            (self.by_address, row.address),
            (self.by_id, row.id if typical else ""),
            (self.by_port, row.port if typical else 0),
            (self.declaring_ports, name_key(destination_of(row) or row.service) if row.declared_ports else ""),
            (self.gateways, row.service if row.kind in ALL_GATEWAYS else ""),
            (
                self.dialed_directly,
                destination_of(row) if row.proxy and row.proxy.transparent.dialed_directly else "",
            ),
            (
                self.with_virtual_address,
                name_key(destination_of(row) or row.service) if REGISTERED_ADDRESS in row.tagged_addresses else "",
            ),
        )

    @override
    def reindex(self, key: InstanceKey, old: ServiceInstance | None, new: ServiceInstance | None) -> None:
        self._recent.instances.record(key)
        super().reindex(key, old, new)
        if old is not None:
            kind = usage_kind(old)
            self.kinds[kind] -= 1
            if not self.kinds[kind]:
                del self.kinds[kind]
        if new is not None:
            self.kinds[usage_kind(new)] += 1
        if old is not None and old.tags:
            self._count_tags(old, -1)
        if new is not None and new.tags:
            self._count_tags(new, 1)

    def is_in_mesh(self, name: str) -> bool:
        """Whether a service has both an instance and a mesh endpoint, so that an ingress gateway's ``*`` has it."""
        instances = self.by_name.get(name, {}).values()
        return name in self.by_destination and any(row.kind == KIND_TYPICAL for row in instances)

    def gateway_kind(self, row: ServiceInstance) -> str:
        """Return the kind of gateway that a proxy serves; empty for any other row."""
        if row.proxy is None or destination_of(row) not in self.gateways:
            return ""
        app = self.rows.get((row.node, row.proxy.destination_service_id))
        return app.kind if app is not None and serves_gateway(row, app.kind, app.service) else ""

    def _count_tags(self, row: ServiceInstance, change: int) -> None:
        counts = self.tags.setdefault(row.service, {})
        for tag in row.tags:
            counts[tag] = counts.get(tag, 0) + change
            if not counts[tag]:
                del counts[tag]
        if not counts:
            del self.tags[row.service]


class Checks(Table[CheckKey, Check]):
    """Checks by (node, check id)."""

    name, row_type, keyed_by = "checks", Check, "node check_id"

    def __init__(self, undo_log: UndoLog, recent: RecentChanges | None = None) -> None:
        super().__init__(undo_log)
        self._recent = recent or RecentChanges()
        self.by_node: dict[str, dict[CheckKey, Check]] = {}
        self.node_level: dict[str, dict[CheckKey, Check]] = {}
        self.by_instance: dict[InstanceKey, dict[CheckKey, Check]] = {}
        self.by_service: dict[str, dict[CheckKey, Check]] = {}
        self.by_status: dict[str, dict[CheckKey, Check]] = {}
        self.order: OrderedRows[CheckKey, Check] = OrderedRows()

    @override
    def groups(self, row: Check) -> Iterable[Group[CheckKey, Check]]:
        if not row.service_id:
            return (self.by_node, row.node), (self.by_status, row.status), (self.node_level, row.node)
        return (
            (self.by_node, row.node),
            (self.by_status, row.status),
            (self.by_instance, (row.node, row.service_id)),
            (self.by_service, row.service_name),
        )

    @override
    def reindex(self, key: CheckKey, old: Check | None, new: Check | None) -> None:
        self._recent.checks.record(key)
        for row in (old, new):
            if row is not None:
                self._recent.instances.record((row.node, row.service_id))
        super().reindex(key, old, new)
        if new is None:
            self.order.remove(key)
        else:
            self.order.put(key, new, new.modify_index)


def destination_of(service: ServiceInstance) -> str:
    """Return the service for which this instance is a mesh endpoint, or an empty string."""
    if service.kind == KIND_CONNECT_PROXY:
        return service.proxy.destination_service_name if service.proxy else ""
    return service.service if service.connect_native else ""
