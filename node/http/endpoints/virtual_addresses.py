"""``/v1/internal/service-virtual-ip``: addresses that operators assign to services for transparent proxies."""

from __future__ import annotations

from typing import Any, TypedDict

from aiohttp import web

from node.http.context import BODY, Context, Routes
from node.http.errors import BadRequest
from node.http.respond import json_response
from node.http.writing import body_as, write
from raftstate.model.clean import Name
from raftstate.model.wire import Wire
from raftstate.state.commands import SetManualAddresses

routes = Routes("virtual addresses", write=BODY)


class ManualAddresses(Wire, frozen=True, rename={"service": "Service", "addresses": "ManualVIPs"}):
    """``PUT /v1/internal/service-virtual-ip``"""

    service: Name = ""
    addresses: tuple[str, ...] = ()


class Assignment(TypedDict):
    """Whether the service has a virtual address, and the services that have lost one of the manual addresses."""

    Found: bool
    UnassignedFrom: list[dict[str, Any]]


@routes.add("PUT", "/v1/internal/service-virtual-ip", body=ManualAddresses, response=Assignment)
async def assign(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Replace the additional addresses at which transparent proxies reach a service."""
    body = await body_as(ctx, request, ManualAddresses)
    if not body.service:
        raise BadRequest("Service must be specified")
    result = await write(ctx, request, SetManualAddresses(body.service, body.addresses))
    former_owners = [{"ServiceName": {"Name": name}, "Peer": ""} for name in result["UnassignedFrom"]]
    return json_response({"Found": result["Found"], "UnassignedFrom": former_owners})
