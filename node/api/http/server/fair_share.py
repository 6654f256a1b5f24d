"""Each HTTP handler runs as a `Work` of its client and token, within this node's configured rate limits."""

from functools import lru_cache

from aiohttp import web

from node.api.http.acl.enforcement import Bearer
from node.api.http.requests.context import Context
from node.api.http.server.endpoint import Endpoint
from node.backend.fairness.scheduler import Work
from node.backend.fairness.usage import Party, node_at
from node.backend.overload.limits import READ_RATE, RPC_RATE, WRITE_RATE, is_limited

_EXEMPT_PATHS = ("/v1/agent/", "/v1/status/", "/v1/operator/", "/v1/mesh/", "/v1/session/renew/")
"""What an agent serves itself, what an operator needs during an overload, and what keeps locks."""


def admit(ctx: Context, endpoint: Endpoint, request: web.Request, bearer: Bearer | None) -> Work:
    """Count a request against the rate limits, and return the `Work` that runs its handler. Raises Throttled."""
    accessor = "" if bearer is None else bearer.reader.principal.label
    party = _party(ctx.agent.options.node, request.remote or "local", accessor, endpoint.name)
    work = Work(party, is_urgent=endpoint.is_urgent)
    work.is_admitted = not endpoint.is_read  # a write may have been applied before it pauses
    has_limits = request.path.startswith("/v1/") and not request.path.startswith(_EXEMPT_PATHS)
    is_limited.set(has_limits)
    if has_limits and (limits := ctx.options.limits) is not None and limits.is_limiting:
        limits.admit(party, RPC_RATE)
        limits.admit(party, READ_RATE if request.method == "GET" else WRITE_RATE)
    return work


def charge_response(work: Work, response: web.StreamResponse) -> None:
    """Add a response's size to its caller's usage. A long list does that itself, while it is sent."""
    if type(response) is web.Response and isinstance(body := response.body, bytes):
        work.usage.sent_bytes += len(body)


@lru_cache(maxsize=1024)
def _party(own_node: str, address: str, accessor: str, endpoint: str) -> Party:
    return Party(node_at(own_node, address), accessor, endpoint)
