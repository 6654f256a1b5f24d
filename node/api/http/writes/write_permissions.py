"""Access control of writes: the token's permissions are checked for each command."""

from typing import Any

from aiohttp import web

from node.api.http.requests.context import DENIAL, Context
from node.api.http.requests.permit import COMMAND_AUTHORIZED, PRINCIPAL, require_permissions
from node.api.http.writes.protocols import can_violate
from node.backend.acl.commands import (
    STATIC_PERMISSIONS,
    config_permission,
    list_permissions,
    reads_tree,
    required_permissions,
    txn_permissions,
)
from node.backend.acl.permissions import Permission, denial_message, first_missing, is_hidden
from node.backend.acl.readable import visible_txn_outcome
from node.backend.acl.stored_rows import StoredRows
from node.backend.acl.tokens import Principal
from node.backend.state_reads.read_ahead import Query
from node.backend.state_reads.views import canonical
from node.errors import Refused
from raftstate.acl import WRITE
from raftstate.entries.key_material import SECRET_FIELDS
from raftstate.state import commands as c

_DEPENDING_ON_ROWS = (
    c.CatalogRegister,
    c.DeregisterService,
    c.DeregisterCheck,
    c.SessionCreate,
    c.SessionRenew,
    c.SessionDestroy,
    c.DeleteIntention,
)
"""Prepared queries depend on rows too. But their handlers validate them against the stored state, and must not do so
for a token that may not write them. That also holds for the entries and intentions that need HTTP or have secrets."""


async def authorize_command(ctx: Context, request: web.Request, command: Any) -> None:
    """Check the token's permissions for a command, unless the endpoint's own check covers it.

    Raises Refused (403), and the backend's errors.
    """
    principal = request.get(PRINCIPAL)
    if principal is None:  # an open endpoint must not write
        raise Refused("Permission denied: an open endpoint tried to write; please report this bug", http_status=403)
    if principal.authorizer.allows_everything or request.get(COMMAND_AUTHORIZED):
        return
    if ctx.is_remote:
        return  # that datacenter checks the command against rows that this agent may not read
    static = STATIC_PERMISSIONS.get(type(command))
    permissions = static(command) if static else await required_permissions(command, _stored_rows(ctx))
    require_permissions(request, *permissions)


def rules_for_leader(ctx: Context, request: web.Request, command: Any) -> bytes:
    """Return the token's rules if the leader should authorize a command, which saves a read; otherwise nothing."""
    if not _depends_on_rows(command) or ctx.access is None or ctx.is_remote or request.get(COMMAND_AUTHORIZED):
        return b""
    principal = request.get(PRINCIPAL)
    if principal is None or principal.authorizer.allows_everything:
        return b""
    if type(command) is c.SetConfigEntry and not _may_write_name(principal, command):
        return b""  # the leader would parse the whole entry before it found that out
    return ctx.access.tokens.rules_of(principal)


def _may_write_name(principal: Principal, command: c.SetConfigEntry) -> bool:
    permission = config_permission(command.kind, command.name, WRITE)
    return permission is None or permission.is_granted(principal.authorizer)


def permission_queries(ctx: Context, request: web.Request, command: Any) -> list[Query]:
    """Return the queries that `authorize_command` is likely to run for an entry or an intention."""
    principal = request.get(PRINCIPAL)
    if ctx.is_remote or principal is None or principal.authorizer.allows_everything:
        return []
    if isinstance(command, c.UpsertIntention):
        row = command.intention
        return [("catalog.service", {"service": row.destination_name}), ("intentions.get", {"id": row.id})]
    if isinstance(command, c.SetConfigEntry | c.DeleteConfigEntry):
        return [
            ("catalog.service", {"service": command.name}),
            ("config.get", {"kind": command.kind, "name": command.name}),
            ("config.get", {"kind": "proxy-defaults", "name": "global"}),
        ]
    return []


def _depends_on_rows(command: Any) -> bool:
    if type(command) is c.SetConfigEntry and command.kind in SECRET_FIELDS:
        return False
    if type(command) in (c.SetConfigEntry, c.DeleteConfigEntry, c.UpsertIntention):
        return not can_violate(command)
    if type(command) is not c.Txn:
        return type(command) in _DEPENDING_ON_ROWS
    # Whether a tree may be listed depends on this node's own setting.
    return not all(type(op) is c.TxnKV for op in command.ops) and not any(map(reads_tree, command.ops))


async def denied_operations(ctx: Context, request: web.Request, ops: tuple[c.TxnOp, ...]) -> list[dict[str, Any]]:
    """Return an error for each operation of a transaction that the token does not permit."""
    principal = request.get(PRINCIPAL)
    if principal is None or principal.authorizer.allows_everything:
        return []
    stored = _stored_rows(ctx)
    errors = []
    for number, op in enumerate(ops):
        permissions = list(await txn_permissions(op, stored))
        if ctx.options.key_list_policy:
            permissions += list_permissions(op)
        if missing := first_missing(principal, permissions):
            errors.append({"OpIndex": number, "What": _denial(principal, op, missing)})
            request.setdefault(DENIAL, denial_message(principal, missing))
    request[COMMAND_AUTHORIZED] = not errors
    return errors


def visible_outcome(request: web.Request, outcome: dict[str, Any]) -> dict[str, Any]:
    """Return the outcome of a transaction without the keys that the token may not read."""
    principal = request.get(PRINCIPAL)
    if principal is None or principal.authorizer.allows_everything:
        return outcome
    return visible_txn_outcome(principal.authorizer, outcome)


def _denial(principal: Principal, op: c.TxnOp, missing: Permission) -> str:
    """Return why an operation is denied. A row that the token may not read is reported as missing."""
    hidden_as = missing.hidden_as
    if hidden_as is None or isinstance(op, c.TxnKV) or op.verb != "get" or not is_hidden(principal, missing):
        return denial_message(principal, missing)
    return (
        denial_message(principal, hidden_as)
        if first_missing(principal, (hidden_as,))
        else f"{c.describe_row(op)} doesn't exist"
    )


def _stored_rows(ctx: Context) -> StoredRows:
    """Return the leader's rows. Each query runs only once."""
    results: dict[str, Any] = {}

    async def run_query(query: str, params: dict[str, Any]) -> Any:
        key = canonical(query, params)
        if key not in results:
            results[key] = (await ctx.unfiltered.query(query, params)).value
        return results[key]

    return StoredRows(run_query)
