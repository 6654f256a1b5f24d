"""The port table of each service that has declared named ports. It is kept as long as its virtual address.

A number therefore keeps its meaning while instances come and go, also after the last one with ``Ports`` has left.
"""

from collections.abc import Iterator

from msgspec.structs import replace

from raftstate.model.rows.catalog import KIND_TYPICAL, ServiceInstance
from raftstate.model.rows.port_table import PortTable
from raftstate.model.values.name_case import name_key
from raftstate.model.wire import Row
from raftstate.state.kubernetes.mesh_names import port_table
from raftstate.state.kubernetes.selection import Selection
from raftstate.state.levels import rules_of
from raftstate.state.result import ReadResult
from raftstate.state.step import Step
from raftstate.state.store import Store
from raftstate.state.table import Table, in_order

PORT_TABLES = ("port-tables",)
"""The watch key that every change of the table triggers."""


class StoredPorts(Row, frozen=True):
    """One service's table."""

    key: str
    """The service's name in lower case."""
    table: PortTable


class PortTables(Table[str, StoredPorts]):
    """The tables by service."""

    name = "port-tables"
    row_type = StoredPorts
    keyed_by = "key"
    since_level = 4


def update_ports(step: Step, service: str) -> PortTable | None:
    """Update and return the table of a service in the mesh; None if it has none."""
    store = step.store
    if not rules_of(store).keeps_port_tables:
        return None
    key = name_key(service)
    tables = store.of(PortTables)
    old = tables.rows.get(key)
    declaring = in_order(store.services.declaring_ports.get(key, {}))
    if old is None and not declaring:
        return None
    declared = dict.fromkeys(row.declared_ports for row in declaring)
    unnamed = {row.port for row in _apps(store, service) if row.port and not row.ports}
    before = old.table if old is not None else PortTable()
    table = before.updated(declared, unnamed)
    step.put(tables, StoredPorts(key, table), PORT_TABLES, ("ports", key))
    return table


def forget_ports(step: Step, service: str) -> None:
    """Delete the table of a service that has left the mesh."""
    key = name_key(service)
    step.remove(step.store.of(PortTables), key, PORT_TABLES, deleted=("ports", key))


def ports_of(store: Store, service: str) -> ReadResult:
    """A service's port table."""
    selection = Selection(store)
    if (named := selection.service_named(service)) is not None:
        return selection.result(port_table(named))
    key = name_key(service)
    row = store.of(PortTables).rows.get(key)
    table = row.table if row is not None else PortTable()
    has_instances = any(_apps(store, service))
    watch = [("service", name) for name in store.services.spellings.of(service)]
    return store.result(replace(table, has_instances=has_instances), ("ports", key), *watch, *selection.watch)


def _apps(store: Store, service: str) -> Iterator[ServiceInstance]:
    for name in store.services.spellings.of(service):
        yield from (row for row in store.services.by_name.get(name, {}).values() if row.kind == KIND_TYPICAL)
