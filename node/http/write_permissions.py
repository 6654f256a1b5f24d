"""Access control of writes: the token's permissions are checked for each command."""

from __future__ import annotations

from typing import Any

from aiohttp import web

from node.access.commands import RunQuery, needs_of, txn_needs
from node.access.needs import Need, first_unmet, is_hidden, lacks
from node.acl_tokens import Bearer
from node.errors import Refused
from node.http.context import Context
from node.http.permit import BEARER, COMMAND_AUTHORIZED, require_permissions
from node.reads.views import canonical
from raftstate.state import commands as c


async def authorize_command(ctx: Context, request: web.Request, command: Any) -> None:
    """Check the token's permissions for a command, unless the endpoint's own check covers it.

    Raises Refused (403), and the backend's errors.
    """
    bearer = request.get(BEARER)
    if bearer is None:  # an open endpoint must not write
        raise Refused("Permission denied: an open endpoint tried to write; please report this bug", http_status=403)
    if bearer.authorizer.allows_everything or request.get(COMMAND_AUTHORIZED):
        return
    require_permissions(request, *await needs_of(command, _cached_queries(ctx)))


async def denied_operations(ctx: Context, request: web.Request, ops: tuple[c.TxnOp, ...]) -> list[dict[str, Any]]:
    """Return an error for each operation of a transaction that the token does not permit."""
    bearer = request.get(BEARER)
    if bearer is None or bearer.authorizer.allows_everything:
        return []
    run_query, errors = _cached_queries(ctx), []
    for number, op in enumerate(ops):
        if unmet := first_unmet(bearer, await txn_needs(op, run_query)):
            errors.append({"OpIndex": number, "What": _denial(bearer, op, unmet)})
    request[COMMAND_AUTHORIZED] = not errors
    return errors


def _denial(bearer: Bearer, op: c.TxnOp, unmet: Need) -> str:
    """Return why an operation is denied. A row that the token may not read is reported as missing."""
    hidden_as = unmet.hidden_as
    if hidden_as is None or isinstance(op, c.TxnKV) or op.verb != "get" or not is_hidden(bearer, unmet):
        return lacks(bearer, unmet)
    return lacks(bearer, hidden_as) if first_unmet(bearer, (hidden_as,)) else f"{c.named_row(op)} doesn't exist"


def _cached_queries(ctx: Context) -> RunQuery:
    """Return a function that runs queries, and caches their results for this request."""
    results: dict[str, Any] = {}

    async def run_query(query: str, params: dict[str, Any]) -> Any:
        key = canonical(query, params)
        if key not in results:
            results[key] = (await ctx.unfiltered.query(query, params)).value
        return results[key]

    return run_query
