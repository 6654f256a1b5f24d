"""``/v1/operator/federation``: the links to other datacenters (a Lictor extension)."""

from __future__ import annotations

from aiohttp import web

from node.http.context import OPERATOR_READ, Context, Routes
from node.http.respond import json_response
from node.operator_rpcs import FederationStatus, GetFederation, call_operator

routes = Routes("federation", read=OPERATOR_READ)


@routes.add("GET", "/v1/operator/federation", response=FederationStatus)
async def status(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The links to other datacenters, with their state, servers, round-trip time and last error."""
    return json_response(await call_operator(ctx.backend, GetFederation()))
