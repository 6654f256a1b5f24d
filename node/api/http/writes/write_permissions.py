"""Access control of writes: the token's permissions are checked for each command."""

from __future__ import annotations

from typing import Any

from aiohttp import web

from node.api.http.requests.context import DENIAL, Context
from node.api.http.requests.permit import COMMAND_AUTHORIZED, PRINCIPAL, require_permissions
from node.backend.acl.commands import (
    RunQuery,
    always_permits,
    list_permissions,
    required_permissions,
    txn_permissions,
)
from node.backend.acl.permissions import Permission, denial_message, first_missing, is_hidden
from node.backend.acl.readable import visible_txn_outcome
from node.backend.acl.tokens import Principal
from node.backend.state_reads.views import canonical
from node.errors import Refused
from raftstate.state import commands as c

SESSIONS_MAX = 4096


async def authorize_command(ctx: Context, request: web.Request, command: Any) -> None:
    """Check the token's permissions for a command, unless the endpoint's own check covers it.

    Raises Refused (403), and the backend's errors.
    """
    principal = request.get(PRINCIPAL)
    if principal is None:  # an open endpoint must not write
        raise Refused("Permission denied: an open endpoint tried to write; please report this bug", http_status=403)
    if principal.authorizer.allows_everything or request.get(COMMAND_AUTHORIZED):
        return
    if always_permits(principal.authorizer, command):
        return
    if ctx.is_remote:
        return  # that datacenter checks the command against rows that this agent may not read
    if isinstance(command, c.SessionRenew):
        permissions = ctx.session_permissions.get(command.id) or await _renewal_permissions(ctx, command)
    else:
        permissions = await required_permissions(command, _cached_queries(ctx))
    require_permissions(request, *permissions)


async def _renewal_permissions(ctx: Context, command: c.SessionRenew) -> tuple[Permission, ...]:
    """Ask the leader for a session's node, which never changes."""
    permissions = await required_permissions(command, _cached_queries(ctx))
    if permissions:
        if len(ctx.session_permissions) >= SESSIONS_MAX:
            ctx.session_permissions.clear()
        ctx.session_permissions[command.id] = permissions
    return permissions


async def denied_operations(ctx: Context, request: web.Request, ops: tuple[c.TxnOp, ...]) -> list[dict[str, Any]]:
    """Return an error for each operation of a transaction that the token does not permit."""
    principal = request.get(PRINCIPAL)
    if principal is None or principal.authorizer.allows_everything:
        return []
    run_query = _cached_queries(ctx)
    errors = []
    for number, op in enumerate(ops):
        permissions = list(await txn_permissions(op, run_query))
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


def _cached_queries(ctx: Context) -> RunQuery:
    """Return a function that runs queries, and caches their results for this request."""
    results: dict[str, Any] = {}

    async def run_query(query: str, params: dict[str, Any]) -> Any:
        key = canonical(query, params)
        if key not in results:
            results[key] = (await ctx.unfiltered.query(query, params)).value
        return results[key]

    return run_query
