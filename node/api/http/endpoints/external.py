"""``GET /v1/mesh/external``: external nodes, their checks, and the agent that runs each (Lictor extension)."""

import msgspec
from aiohttp import web

from node.api.http.requests.context import FILTER, Context, Routes
from node.api.http.responses.respond import filtered_by_acls, json_response
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.external_rpcs import ExternalNode, ListExternal

routes = Routes("external nodes", read=FILTER)


@routes.add("GET", "/v1/mesh/external", response=list[ExternalNode])
async def external(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The nodes registered with ``external-node``, and which agent runs each check or why none does."""
    nodes = msgspec.convert(await call_operator(ctx.unfiltered, ListExternal()), list[ExternalNode])
    visible = [_readable(ctx, node) for node in nodes if ctx.may_read("node", node.node)]
    hidden = visible != nodes
    return json_response(visible, headers=filtered_by_acls(hidden))


def _readable(ctx: Context, node: ExternalNode) -> ExternalNode:
    """Return a node with those checks that the request's token may read."""
    checks = [check for check in node.checks if not check.service or ctx.may_read("service", check.service)]
    return msgspec.structs.replace(node, checks=tuple(checks))
