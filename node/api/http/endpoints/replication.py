"""Replication from the primary datacenter: ``/v1/acl/replication``, and Lictor's endpoints to control it."""

from typing import Any, TypedDict

import msgspec
from aiohttp import web

from node.api.http.endpoints.acl.crud import DISABLED
from node.api.http.reads.reading import query_response, read
from node.api.http.requests.context import ACL_READ, ACL_WRITE, OPEN, OPERATOR_WRITE, Context, Routes
from node.api.http.requests.errors import HttpError
from node.api.http.requests.options import query_bool
from node.api.http.responses.acl import NEVER, Replication
from node.api.http.responses.respond import json_response
from node.api.http.writes.writing import request_id
from node.backend.protocol import replication_rpcs as rpcs
from node.backend.protocol.declarations import call_operator
from raftstate.model.rows.replication import DiscardedChange
from raftstate.state.commands import ClearDiscardedChanges

routes = Routes("replication", write=OPERATOR_WRITE)


class DiscardedRow(TypedDict):
    """A change that this datacenter had accepted, and that the primary's version replaced."""

    Object: str
    Change: str
    """``created``, ``updated`` or ``deleted``."""
    DiscardedAt: str
    Definition: dict[str, Any] | None
    """The discarded version, without secrets; null for a deletion."""


@routes.add("GET", "/v1/acl/replication", access=OPEN, response=Replication)
async def acl_status(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The status of ACL replication. It is enabled only in a secondary datacenter."""
    if ctx.access is None:
        raise HttpError(401, DISABLED)
    status = await rpcs.replication_status(ctx.unfiltered)
    if status["State"] == rpcs.PRIMARY:
        return json_response(Replication())
    index = status["ReplicatedIndex"]
    return json_response(
        Replication(
            enabled=True,
            running=status["State"] != rpcs.BLOCKED,
            source_datacenter=status["PrimaryDatacenter"],
            replication_type="tokens",
            replicated_index=index,
            replicated_role_index=index,
            replicated_token_index=index,
            last_success=status["LastSuccess"] or NEVER,
            last_error=status["LastError"] or NEVER,
            last_error_message=status["LastErrorMessage"],
        )
    )


@routes.add("PUT", "/v1/operator/federation/replicate", response=rpcs.ReplicationStatus)
async def replicate(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Retry replication now. With ``?replace``, it overwrites this datacenter's own global objects."""
    return json_response(await call_operator(ctx.backend, rpcs.StartReplication(query_bool(request, "replace"))))


@routes.add("PUT", "/v1/operator/federation/promote", response=rpcs.Promotion)
async def promote(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Make this datacenter the primary. With ``?force``, also if the current one cannot hand over its changes."""
    return json_response(await call_operator(ctx.backend, rpcs.Promote(query_bool(request, "force"))))


@routes.add("GET", "/v1/operator/federation/discarded", access=ACL_READ, response=list[DiscardedRow])
async def discarded(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The changes that this datacenter had accepted, and that replication overwrote."""
    result = await read(ctx, request, "replication.discarded", rows=False)
    rows: list[DiscardedRow] = [
        {
            "Object": row.name,
            "Change": row.change,
            "DiscardedAt": row.discarded_at,
            "Definition": msgspec.json.decode(row.definition) if row.definition else None,
        }
        for row in result.decode(list[DiscardedChange])
    ]
    return query_response(result, sorted(rows, key=lambda row: row["Object"]))


@routes.add("DELETE", "/v1/operator/federation/discarded", access=ACL_WRITE, response=int)
async def clear_discarded(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Delete the record of discarded changes, and return how many there were."""
    applied = await ctx.unfiltered.apply(ClearDiscardedChanges(), request_id=request_id(request))
    return json_response(applied.unwrap())
