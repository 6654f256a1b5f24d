"""The routes that diagnose the mesh (Lictor extensions).

Their handlers are imported by the first request: they take over 1 MiB, and most agents never run one.
"""

import asyncio
import importlib
from typing import Any

from aiohttp import web

from node.api.http.requests.context import BODY, FILTER, Access, Context, Handler, Route, Routes, requires_read
from node.api.http.responses.mesh import IngressRouteStatus, MeshStatus, Why
from node.observability.diagnosis.gateway_view import GatewayView
from node.observability.traffic.breakdown import ServiceBreakdown
from node.observability.traffic.history import ServiceHistory

routes = Routes("diagnosis")


def _add(
    path: str, handler: str, access: Access, response: Any, summary: str, *, group: str = "", text: str = ""
) -> None:
    """Add a GET route. ``handler`` is ``MODULE.FUNCTION`` in this package; ``group`` defaults to the module."""
    module, name = handler.split(".")
    loaded: Handler | None = None

    async def handle(ctx: Context, request: web.Request) -> web.StreamResponse:
        nonlocal loaded
        if loaded is None:  # in a thread, so that the import does not delay Raft heartbeats
            loaded = getattr(await asyncio.to_thread(importlib.import_module, f"{__package__}.{module}"), name)
        return await loaded(ctx, request)

    routes.table.append(
        Route(("GET",), path, handle, group or module, name, summary, access, response=response, text=text)
    )


_add(
    "/v1/mesh/status",
    "mesh_status.status",
    FILTER,
    MeshStatus,
    "Counts of servers, agents, services and sidecars, and current problems. Works without a leader",
    text="text/plain",
)
_add(
    "/v1/mesh/why",
    "why.why",
    BODY,
    Why,
    "Diagnose calls from one service or instance to another. The caller's agent sends probes",
)
_add(
    "/v1/mesh/outside/{service}",
    "why.outside",
    BODY,
    list[IngressRouteStatus],
    "The ingress routes to a service by gateway, listener and route, each with any problem that blocks it",
    group="outside",
)
_add(
    "/v1/mesh/history/{service:.*}",
    "dashboard.history",
    requires_read("service"),
    ServiceHistory,
    "Call rate, errors and latency of a service or an ingress gateway over the last hour",
)
_add(
    "/v1/mesh/breakdown/{service:.*}",
    "dashboard.breakdown",
    requires_read("service"),
    ServiceBreakdown,
    "The recent calls to a service by subset, instance and route, and the callers that are not counted",
)
_add(
    "/v1/mesh/gateways",
    "dashboard.gateways",
    FILTER,
    list[GatewayView],
    "All gateways, with the state and traffic of their listeners, routes and certificates",
)
_add(
    "/v1/mesh/gateways/{gateway:.*}",
    "dashboard.gateway",
    requires_read("service", "gateway"),
    GatewayView,
    "One gateway, with the state and traffic of its listeners, routes and certificates",
)
_add(
    "/v1/internal/ui/service-kinds",
    "dashboard.service_kinds",
    FILTER,
    dict[str, str],
    "Map each gateway's name to its kind, and each external service's name to ``external``",
)
