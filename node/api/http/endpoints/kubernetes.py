"""``/v1/internal/kubernetes``: the Services and pods from which the servers derive routes (Lictor extension)."""

from aiohttp import web

from node.api.http.reads.reading import query_response, read
from node.api.http.requests.context import BODY, Context, Routes, by_path
from node.api.http.responses.respond import json_response
from node.api.http.writes.writing import body_as, write
from node.backend.acl.permissions import ALL, ANY, Permission
from raftstate.acl import READ
from raftstate.model.rows.kubernetes import KubernetesCluster, KubernetesService, PodSummary, ServiceSummary
from raftstate.model.wire import Wire
from raftstate.state.commands import SetKubernetesServices

_READ_ALL = by_path(lambda ctx, request: [Permission("service", READ, scope=ALL)], unfiltered=True)
_READ_ANY = by_path(lambda ctx, request: [Permission("service", READ, scope=ANY)], unfiltered=True)
"""For the pins, because ``NAMESPACE/ACCOUNT`` must mean the same identity for every token that writes it."""
routes = Routes("Kubernetes", read=_READ_ALL, write=BODY)


class ServiceChanges(Wire, frozen=True):
    """``PUT /v1/internal/kubernetes/services``"""

    cluster: str = ""
    services: tuple[KubernetesService, ...] = ()
    removed: tuple[tuple[str, str], ...] = ()


@routes.add("GET", "/v1/internal/kubernetes/clusters", access=_READ_ANY, response=list[KubernetesCluster])
async def clusters(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The clusters that are set up, with the namespaces that are routed by Service."""
    result = await read(ctx, request, "kubernetes.clusters")
    return query_response(result, result.rows(KubernetesCluster))


@routes.add("GET", "/v1/internal/kubernetes/pods/{cluster}", response=list[PodSummary])
async def pods(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The registered pods of a cluster."""
    result = await read(ctx, request, "kubernetes.pods", {"cluster": request.match_info["cluster"]})
    return query_response(result, result.rows(PodSummary))


@routes.add("GET", "/v1/internal/kubernetes/services", response=list[ServiceSummary])
async def services(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The Services of all clusters, each with the identities of its pods."""
    result = await read(ctx, request, "kubernetes.services")
    return query_response(result, result.rows(ServiceSummary))


@routes.add("PUT", "/v1/internal/kubernetes/services", body=ServiceChanges, response=bool)
async def change_services(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Write and delete some of a cluster's Services."""
    body = await body_as(ctx, request, ServiceChanges)
    return json_response(await write(ctx, request, SetKubernetesServices(body.cluster, body.services, body.removed)))
