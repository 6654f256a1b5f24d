"""``/v1/internal/service-virtual-ip``: addresses that operators assign to services for transparent proxies."""

from typing import Any, TypedDict

from aiohttp import web

from node.api.http.reads.reading import query_response, read
from node.api.http.requests.context import BODY, FILTER, Context, Routes
from node.api.http.requests.errors import BadRequest
from node.api.http.responses.respond import json_response
from node.api.http.writes.writing import body_as, write
from raftstate.model.proxy.transparent import ClusterIpRoute, MeshService
from raftstate.model.values.clean import Name
from raftstate.model.wire import Wire
from raftstate.state.commands import SetClusterIpRoutes, SetManualAddresses

routes = Routes("virtual addresses", read=FILTER, write=BODY)


class ManualAddresses(Wire, frozen=True, rename={"service": "Service", "addresses": "ManualVIPs"}):
    """``PUT /v1/internal/service-virtual-ip``"""

    service: Name = ""
    addresses: tuple[str, ...] = ()


class ClusterIpRoutes(Wire, frozen=True):
    """``PUT /v1/internal/service-cluster-ips``"""

    service: Name = ""
    cluster: Name = ""
    routes: tuple[ClusterIpRoute, ...] = ()


class Assignment(TypedDict):
    """Whether the service has a virtual address, and the services that have lost one of the manual addresses."""

    Found: bool
    UnassignedFrom: list[dict[str, Any]]


class AddressRow(TypedDict):
    """A service's virtual address, and those that were assigned to it."""

    Service: str
    VirtualIP: str
    ManualVIPs: list[str]
    Routes: list[ClusterIpRoute]
    HasSidecars: bool
    """Whether it has had a sidecar since its first instance was registered."""


@routes.add("GET", "/v1/internal/service-virtual-ips", response=list[AddressRow])
async def addresses(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The services that have a virtual address (Lictor extension)."""
    result = await read(ctx, request, "catalog.virtual_addresses")
    rows = [
        AddressRow(
            Service=row.name,
            VirtualIP=row.address,
            ManualVIPs=[item for item in row.manual_addresses if item not in row.registered_addresses],
            Routes=[route for route in row.routes if not route.namespace],
            HasSidecars=row.had_sidecars,
        )
        for row in result.rows(MeshService)
    ]
    return query_response(result, rows)


@routes.add("PUT", "/v1/internal/service-virtual-ip", body=ManualAddresses, response=Assignment)
async def assign(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Replace the additional addresses at which transparent proxies reach a service."""
    body = await body_as(ctx, request, ManualAddresses)
    if not body.service:
        raise BadRequest("Service must be specified")
    result = await write(ctx, request, SetManualAddresses(body.service, body.addresses))
    former_owners = [{"ServiceName": {"Name": name}, "Peer": ""} for name in result["UnassignedFrom"]]
    return json_response({"Found": result["Found"], "UnassignedFrom": former_owners})


@routes.add("PUT", "/v1/internal/service-cluster-ips", body=ClusterIpRoutes, response=bool)
async def route_cluster_ips(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Replace the ClusterIPs of one Kubernetes cluster that lead to a service's instances (Lictor extension)."""
    body = await body_as(ctx, request, ClusterIpRoutes)
    if not (body.service and body.cluster):
        raise BadRequest("Service and Cluster must be specified")
    return json_response(await write(ctx, request, SetClusterIpRoutes(body.service, body.cluster, body.routes)))
