"""The node names that a user has written into a command, or into an operation of a transaction. Pure."""

from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from raftstate.state import commands as c

_ROW_FIELDS: dict[type, str] = {
    c.SessionCreate: "session",
    c.TxnNode: "node",
    c.TxnService: "service",
    c.TxnCheck: "check",
}


def nodes_in(command: Any) -> list[str]:
    """Return the names."""
    if isinstance(command, c.Txn):
        return [name for op in command.ops for name in nodes_in(op)]
    if isinstance(command, c.CatalogRegister):
        return [command.node.node, *(check.node for check in command.checks)] if command.external else []
    field = _ROW_FIELDS.get(type(command))
    return [getattr(command, field).node] if field else []


def with_nodes(command: Any, spellings: Mapping[str, str]) -> Any:
    """Return the command with some names replaced."""

    def respelled(row: Any) -> Any:
        return row and replace(row, node=spellings.get(row.node, row.node))

    if isinstance(command, c.Txn):
        return replace(command, ops=tuple(with_nodes(op, spellings) for op in command.ops))
    if isinstance(command, c.CatalogRegister):
        checks = tuple(map(respelled, command.checks))
        return replace(command, node=respelled(command.node), service=respelled(command.service), checks=checks)
    field = _ROW_FIELDS.get(type(command))
    return replace(command, **{field: respelled(getattr(command, field))}) if field else command
