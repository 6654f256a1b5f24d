"""Join tokens for new hosts, and node CA rotation (Lictor extensions)."""

from __future__ import annotations

import msgspec
from aiohttp import web

from node.http.context import OPERATOR_READ, OPERATOR_WRITE, Context, Routes
from node.http.errors import BadRequest
from node.http.respond import json_response
from node.http.writing import body_as
from node.protocol.declarations import call_operator
from node.protocol.operator_rpcs import (
    CreateJoinToken,
    GetRotationStatus,
    JoinTokenResponse,
    RotateNodeCa,
    RotationResponse,
    RotationStatus,
)
from raftstate.model.durations import parse_duration_s
from raftstate.model.wire import Wire

routes = Routes("node certificates", read=OPERATOR_READ, write=OPERATOR_WRITE)


class JoinTokenBody(Wire, frozen=True):
    """``PUT /v1/operator/join-token``."""

    role: str = "client"
    ttl: str = msgspec.field(default="1h", name="TTL")


@routes.add("PUT", "/v1/operator/join-token", body=JoinTokenBody, response=JoinTokenResponse)
async def join_token(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Create a join token for new hosts."""
    body = await body_as(ctx, request, JoinTokenBody, optional=True)
    try:
        ttl_s = parse_duration_s(body.ttl)
    except ValueError as error:
        raise BadRequest(f"TTL: {error}") from None
    return json_response(await call_operator(ctx.backend, CreateJoinToken(body.role, ttl_s)))


@routes.add("PUT", "/v1/operator/node-ca/rotate", response=RotationResponse)
async def rotate(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Start rotating the node CA. Nodes switch to the new CA without a restart."""
    return json_response(await call_operator(ctx.backend, RotateNodeCa()))


@routes.add("GET", "/v1/operator/node-ca", response=RotationStatus)
async def rotation_status(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The progress of a node CA rotation, and the nodes that it is waiting for."""
    return json_response(await call_operator(ctx.backend, GetRotationStatus()))
