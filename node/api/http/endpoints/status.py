"""``/v1/status``: the Raft leader and peers."""

from __future__ import annotations

from aiohttp import web

from node.api.http.requests.context import OPEN, Context, Routes
from node.api.http.responses.respond import json_response
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import LeaderAddress, PeerAddresses

routes = Routes("status", read=OPEN)


@routes.add("GET", "/v1/status/leader", response=str)
async def leader(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The leader's RPC address, empty when there is none."""
    return json_response(await call_operator(ctx.backend, LeaderAddress()) or "")


@routes.add("GET", "/v1/status/peers", response=list[str])
async def peers(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The RPC addresses of all servers."""
    return json_response(list(await call_operator(ctx.backend, PeerAddresses())))
