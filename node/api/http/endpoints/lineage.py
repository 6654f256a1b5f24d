"""Which cluster the hosts follow; see `node.backend.protocol.lineage`."""

from aiohttp import web

from node.api.http.requests.context import ACL_WRITE, OPERATOR_WRITE, Context, Routes
from node.api.http.responses.respond import empty, json_response
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import TakeHosts
from node.backend.protocol.rollbacks import GetRollbacks, Rollbacks

routes = Routes("operator", write=OPERATOR_WRITE)


@routes.add("PUT", "/v1/operator/raft/take-hosts")
async def take_hosts(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Let hosts that reach none of their own servers follow this cluster (Lictor extension)."""
    await call_operator(ctx.backend, TakeHosts())
    return empty()


@routes.add("GET", "/v1/operator/raft/rollbacks", access=ACL_WRITE, response=Rollbacks)
async def rollbacks(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The last index that each recovery and restore has kept. It needs what a restore needs (Lictor extension)."""
    return json_response(await call_operator(ctx.backend, GetRollbacks()))
