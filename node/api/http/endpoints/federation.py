"""``/v1/operator/federation``: the links to other datacenters (a Lictor extension)."""

from aiohttp import web

from node.api.http.requests.context import OPERATOR_READ, Context, Routes
from node.api.http.responses.respond import json_response
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import (
    FederationStatus,
    GetFederation,
    LinkStatus,  # noqa: F401 - on Python 3.15, msgspec looks here for the types that `FederationResponse` inherits
)
from node.backend.protocol.replication_rpcs import ReplicationStatus, replication_status

routes = Routes("federation", read=OPERATOR_READ)


class FederationResponse(FederationStatus):
    """``/v1/operator/federation``."""

    Replication: ReplicationStatus | None


@routes.add("GET", "/v1/operator/federation", response=FederationResponse)
async def status(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The links to other datacenters, with their state, servers, round-trip time and last error.

    ``Replication`` has the primary datacenter, and the state and lag of replication from it.
    """
    links = await call_operator(ctx.backend, GetFederation())
    return json_response({**links, "Replication": await replication_status(ctx.backend)})
