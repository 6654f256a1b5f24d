"""A node's catalog rows, in the form that its agent compares with the local state."""

from typing import Any

import msgspec
from msgspec.structs import replace

from node.backend.acl.queries import SINGLE_ROW_KEY
from node.backend.state_reads.live_views import View
from raftstate.model.rows.catalog import SERF_HEALTH, Check, Node, ServiceInstance
from raftstate.state.commands import CatalogRegister


def node_and_services(view: View) -> tuple[Node | None, dict[str, ServiceInstance]]:
    """Return the node and its services in a ``catalog.node_rows`` view, without indexes.

    Only rows that have changed are converted.
    """

    def read() -> tuple[Node | None, dict[str, ServiceInstance]]:
        rows = view.mapped("node rows", _node_row)
        services = {key: row for key, row in rows.items() if isinstance(row, ServiceInstance)}
        node = rows.get(SINGLE_ROW_KEY)
        return node if isinstance(node, Node) else None, services

    return view.memo("node and services", read)


def _node_row(key: str, row: Any) -> Node | ServiceInstance:
    kind: type[Node | ServiceInstance] = Node if key == SINGLE_ROW_KEY else ServiceInstance
    converted: Node | ServiceInstance = without_indexes(row if type(row) is kind else msgspec.convert(row, kind))
    return converted


def same_node(first: Node, second: Node) -> bool:
    """Whether two node rows are equal, ignoring their indexes."""
    return bool(without_indexes(first) == without_indexes(second))


def without_indexes(row: Any) -> Any:
    """Return a row without its indexes."""
    return msgspec.structs.replace(row, create_index=0, modify_index=0)


def without_output(row: Check) -> Check:
    """Return a check's row without its output and indexes."""
    return msgspec.structs.replace(row, output="", create_index=0, modify_index=0)


def with_node_name(command: CatalogRegister, node: str) -> CatalogRegister:
    """Rewrite a registration to use the node's name in the catalog.

    The liveness check is omitted, because the catalog already has it.
    """
    service = command.service
    return replace(
        command,
        node=replace(command.node, node=node),
        service=replace(service, node=node) if service is not None else None,
        checks=tuple(replace(check, node=node) for check in command.checks if check.check_id != SERF_HEALTH),
    )
