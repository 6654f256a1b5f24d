"""``GET /v1/agent/connect/startup``: what a sidecar or gateway needs before it registers (Lictor extension)."""

from __future__ import annotations

from aiohttp import web

from node.http.context import Context, Routes, requires_write
from node.http.options import path_part
from node.http.respond import json_response
from node.http.responses.connect import SidecarStartup
from raftstate.model.catalog import SIDECAR_SUFFIX

routes = Routes("agent connect")
AUTOMATIC_PORTS = range(20000, 23000)
"""The ports from which a sidecar picks a free one if none is specified."""


@routes.add(
    "GET", "/v1/agent/connect/startup/{service:.*}", access=requires_write("service"), response=SidecarStartup
)
async def startup(ctx: Context, request: web.Request) -> web.StreamResponse:
    """What the sidecar or gateway of ``?instance=ID`` must know before it registers. Works while no server is
    reachable."""
    service = path_part(request, "service", "service name")
    instance = request.query.get("instance") or service
    agent, sidecar_id = ctx.agent, instance + SIDECAR_SUFFIX
    reserved: set[int] = set()
    declared = False
    for item in agent.local.services.values():
        proxy = item.row.proxy
        if proxy and proxy.destination_service_name == service and proxy.destination_service_id == instance:
            declared |= item.row.id == sidecar_id and item.origin.is_declared
        else:
            reserved |= {item.row.port, *(item.local_bind_port for item in (proxy.upstreams if proxy else ()))}
    app = agent.local.services.get(instance)
    defaults = agent.cache.rows("config.get", {"kind": "proxy-defaults", "name": "global"})
    own_defaults = agent.cache.rows("config.get", {"kind": "service-defaults", "name": service})
    return json_response(
        SidecarStartup(
            reserved_ports=sorted(port for port in reserved if port in AUTOMATIC_PORTS),
            upstream_ports=app.upstream_ports if app is not None and app.row.service == service else {},
            declared=declared,
            supports_namespaces=True,
            gateway_kind=agent.cache.gateway_kind(sidecar_id, service),
            proxy_defaults=None if defaults is None else next((row.get("Config") or {} for row in defaults), {}),
            default_entries=None if own_defaults is None or defaults is None else [*own_defaults, *defaults],
        )
    )
