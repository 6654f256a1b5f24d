"""Runs each HTTP handler as a `Work` of its client and token, within this node's configured rate limits."""

from __future__ import annotations

import re
from collections.abc import Awaitable, Callable
from functools import lru_cache, partial

from aiohttp import web

from node.api.http.acl.middleware import enforce
from node.api.http.requests.context import Context, Route
from node.api.http.requests.permit import PRINCIPAL
from node.backend.fairness.scheduler import Work
from node.backend.fairness.usage import Party, node_at
from node.backend.overload.limits import READ_RATE, RPC_RATE, WRITE_RATE, is_limited

_BULK_PATHS = frozenset({"/v1/txn", "/v1/mesh/simulate"})
"""Requests that can cost as much as a list, although their method is not GET."""
_EXEMPT_PATHS = ("/v1/agent/", "/v1/status/", "/v1/operator/", "/v1/mesh/", "/v1/session/renew/")
"""What an agent serves itself, what an operator needs during an overload, and what keeps locks."""
_PATTERN = re.compile(r":[^}]*")
"""The pattern of a parameter in a route's path."""


def handler_of(route: Route, ctx: Context) -> Callable[[web.Request], Awaitable[web.StreamResponse]]:
    """Return the function that serves a route in a datacenter, after access control if that is on."""
    run = partial(_run_handler, route)
    return partial(run, ctx) if ctx.access is None else partial(enforce, route, run, ctx, ctx.access)


@lru_cache(maxsize=1024)
def _party(own_node: str, address: str, accessor: str, method: str, path: str) -> Party:
    return Party(node_at(own_node, address), accessor, f"{method} {_PATTERN.sub('', path)}")


async def _run_handler(route: Route, ctx: Context, request: web.Request) -> web.StreamResponse:
    """Writes and proxies' streams do not wait for reads. Raises Throttled."""
    accessor = request[PRINCIPAL].label if PRINCIPAL in request else ""
    party = _party(ctx.agent.options.node, request.remote or "local", accessor, request.method, route.path)
    is_read = request.method == "GET" and not route.streams
    work = Work(party, is_urgent=not is_read and route.path not in _BULK_PATHS)
    work.is_admitted = not is_read  # a write may have been applied before it pauses
    has_limits = request.path.startswith("/v1/") and not request.path.startswith(_EXEMPT_PATHS)
    is_limited.set(has_limits)
    if has_limits and (limits := ctx.options.limits) is not None and limits.is_limiting:
        limits.admit(party, RPC_RATE)
        limits.admit(party, READ_RATE if request.method == "GET" else WRITE_RATE)
    response = await work.run(route.handler(ctx, request))
    if type(response) is web.Response and isinstance(body := response.body, bytes):
        work.usage.sent_bytes += len(body)
    return response
