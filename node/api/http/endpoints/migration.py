"""``/v1/operator/migration``: the endpoints behind ``lictor migrate`` (Lictor extension)."""

from typing import Any

import msgspec
from aiohttp import web

from node.api.http.requests.context import OPERATOR_READ, Context, Routes, by_path
from node.api.http.requests.errors import BadRequest
from node.api.http.responses.respond import json_response
from node.api.http.writes.writing import read_body
from node.backend.acl.permissions import Permission
from node.backend.protocol import migration_rpcs as rpcs
from node.backend.protocol.declarations import OperatorRpc, call_operator
from raftstate.acl import WRITE
from raftstate.model.rows.migration import WholeNode

_MIRROR = by_path(lambda ctx, request: (Permission("acl", WRITE), Permission("operator", WRITE)), unfiltered=True)

routes = Routes("migration", read=_MIRROR, write=_MIRROR)


@routes.add("GET", "/v1/operator/migration", access=OPERATOR_READ, response=rpcs.MigrationStatus)
async def status(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The status of a live migration from Consul."""
    return json_response(await call_operator(ctx.backend, rpcs.GetMigration()))


@routes.add("GET", "/v1/internal/migration/nodes", response=list[WholeNode])
async def nodes(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The catalog, for ``lictor migrate``."""
    return json_response(await call_operator(ctx.backend, rpcs.ListWholeNodes()))


@routes.add("GET", "/v1/internal/migration/tokens", response=dict[str, str])
async def tokens(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The versions of the copies of Consul's tokens, for ``lictor migrate``."""
    return json_response(await call_operator(ctx.backend, rpcs.ListTokenVersions()))


@routes.add("GET", "/v1/internal/migration/sidecars", response=dict[str, bool])
async def sidecars(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Whether each of this agent's sidecars can make calls, for ``lictor migrate host``."""
    ids = [id for id, service in ctx.local.services.items() if service.row.proxy is not None]
    return json_response({id: ctx.agent.streams.can_call(id) for id in ids})


@routes.add("PUT", "/v1/internal/migration/report", body=bytes, response=bool)
async def report(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Record a report of ``lictor migrate run``, in MessagePack."""
    return await _relay(ctx, request, rpcs.ReportMirror)


@routes.add("PUT", "/v1/internal/migration/write", body=bytes, response=bool)
async def write(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Apply a write of ``lictor migrate``, in MessagePack."""
    return await _relay(ctx, request, rpcs.WriteMigration)


async def _relay(ctx: Context, request: web.Request, kind: type[OperatorRpc[Any]]) -> web.StreamResponse:
    body = await read_body(request, ctx.options.large_body_bytes_max)
    try:
        rpc = msgspec.msgpack.decode(body, type=kind)
    except (ValueError, RecursionError) as error:
        raise BadRequest(f"Request decode failed: {error}") from None
    return json_response(await call_operator(ctx.backend, rpc))
