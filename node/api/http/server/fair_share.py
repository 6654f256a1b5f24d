"""Runs each HTTP handler as a `Work` of its client and token, within this node's configured rate limits."""

from __future__ import annotations

import re
from functools import lru_cache

from aiohttp import web

from node.api.http.requests.context import REQUEST_CONTEXT, Context, Route
from node.api.http.requests.permit import PRINCIPAL
from node.backend.fairness.scheduler import Work
from node.backend.fairness.usage import Party, node_at
from node.backend.overload.limits import READ_RATE, RPC_RATE, WRITE_RATE, ConfiguredLimits, is_limited

_BULK_PATHS = frozenset({"/v1/txn", "/v1/mesh/simulate"})
"""Requests that can cost as much as a list, although their method is not GET."""
_EXEMPT_PATHS = ("/v1/agent/", "/v1/status/", "/v1/operator/", "/v1/mesh/", "/v1/session/renew/")
"""What an agent serves itself, what an operator needs during an overload, and what keeps locks."""
_PATTERN = re.compile(r":[^}]*")
"""The pattern of a parameter in a route's path."""


def party_of(route: Route, ctx: Context, request: web.Request) -> Party:
    """Return whom a request is charged to. Call it after the token has been resolved."""
    accessor = "" if ctx.access is None or PRINCIPAL not in request else request[PRINCIPAL].label
    return _party(ctx.agent.options.node, request.remote or "local", accessor, request.method, route.path)


@lru_cache(maxsize=1024)
def _party(own_node: str, address: str, accessor: str, method: str, path: str) -> Party:
    return Party(node_at(own_node, address), accessor, f"{method} {_PATTERN.sub('', path)}")


async def run_handler(route: Route, ctx: Context, request: web.Request) -> web.StreamResponse:
    """Run a route's handler with what the token may read. Writes and proxies' streams do not wait for reads."""
    is_read = request.method == "GET" and not route.streams
    work = Work(party_of(route, ctx, request), is_urgent=not is_read and route.path not in _BULK_PATHS)
    work.is_admitted = not is_read  # a write may have been applied before it pauses
    _admit(ctx.options.limits, request, work.party)
    visible = ctx if ctx.access is None else request.get(REQUEST_CONTEXT, ctx)
    response = await work.run(route.handler(visible, request))
    if type(response) is web.Response and isinstance(body := response.body, bytes):
        work.usage.sent_bytes += len(body)
    return response


def _admit(limits: ConfiguredLimits | None, request: web.Request, party: Party) -> None:
    """Raise Throttled if a request exceeds a limit."""
    applies = request.path.startswith("/v1/") and not request.path.startswith(_EXEMPT_PATHS)
    is_limited.set(applies)
    if applies and limits is not None and limits.is_limiting:
        limits.admit(party, RPC_RATE)
        limits.admit(party, READ_RATE if request.method == "GET" else WRITE_RATE)
