"""What a sidecar or gateway needs before it registers, and why it could not start (Lictor extensions)."""

from aiohttp import web
from msgspec.structs import replace

from node.api.http.requests.context import CONTEXT, FILTER, Context, Routes, requires_write
from node.api.http.requests.errors import NotFound
from node.api.http.requests.options import path_part
from node.api.http.requests.permit import require_permissions
from node.api.http.responses.connect import SidecarStartup
from node.api.http.responses.respond import empty, json_response
from node.api.http.writes.writing import body_as
from node.backend.acl.permissions import service_write
from node.host.process_state.records import RECORDER
from raftstate.model.proxy.local_sidecars import CANNOT_START, LACKS_TOKEN, START_ERROR_PATH, PortClaim, StartError
from raftstate.model.proxy.sidecar import LOG_CHARS_MAX
from raftstate.model.proxy.sidecar_facts import DownReason
from raftstate.model.rows.catalog import SIDECAR_SUFFIX
from raftstate.model.values.address import is_loopback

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
    agent = ctx.agent
    sidecar_id = instance + SIDECAR_SUFFIX
    reserved: set[int] = set()
    declared = False
    for item in agent.local.services.values():
        proxy = item.row.proxy
        if proxy and proxy.destination_service_name == service and proxy.destination_service_id == instance:
            declared |= item.row.id == sidecar_id and item.origin.is_declared
        else:
            reserved |= {item.row.port, *(item.local_bind_port for item in (proxy.upstreams if proxy else ()))}
    reserved -= {claim.port for claim in agent.local.claims.owned_by(sidecar_id)}
    readable = ctx.local.services
    claims = [
        claim
        if claim.instance in readable
        else replace(claim, instance="", service="", upstream=claim.upstream and "(hidden)", destination=())
        for claim in agent.local.claims.closed_to(sidecar_id, instance)
    ]
    app = agent.local.services.get(instance)
    previous = app.upstream_ports if app is not None and app.row.service == service else {}
    own = {*previous.values(), *(claim.port for claim in agent.local.claims.made_by(sidecar_id))}
    held = agent.local.held_ports() - own
    defaults = agent.cache.rows("config.get", {"kind": "proxy-defaults", "name": "global"})
    own_defaults = agent.cache.rows("config.get", {"kind": "service-defaults", "name": service})
    return json_response(
        SidecarStartup(
            reserved_ports=sorted(port for port in reserved | held if port in AUTOMATIC_PORTS),
            held_ports=sorted(held),
            upstream_ports=previous,
            declared=declared,
            claimed_ports=claims,
            sibling_ports=_sibling_ports(ctx, service, instance),
            is_local=is_local_client(request),
            supports_namespaces=True,
            process_records=str(RECORDER.directory or ""),
            gateway_kind=agent.cache.gateway_kind(sidecar_id, service),
            proxy_defaults=None if defaults is None else next((row.get("Config") or {} for row in defaults), {}),
            default_entries=None if own_defaults is None or defaults is None else [*own_defaults, *defaults],
        )
    )


def _sibling_ports(ctx: Context, service: str, instance: str) -> list[PortClaim]:
    local = ctx.agent.local
    running = filter(ctx.agent.streams.pid_of, local.services)
    claims = (claim for sidecar_id in running for claim in local.claims.made_by(sidecar_id))
    return [claim for claim in claims if claim.service == service and claim.instance != instance]


@routes.add("PUT", START_ERROR_PATH + "/{id:.*}", access=FILTER, body=StartError)
async def start_error(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Report why a shared proxy cannot start a sidecar. This changes the output of its checks, never their status.

    A token that may only read the service can report only that the sidecar's own token is missing.
    """
    sidecar_id = request.match_info["id"]
    body = await body_as(ctx, request, StartError)
    sidecar = ctx.local.services.get(sidecar_id)
    if sidecar is None or sidecar.row.proxy is None:
        raise NotFound(f"no sidecar {sidecar_id!r} is registered with this agent")
    if body.error:
        require_permissions(request, service_write(sidecar.row.proxy.destination_service_name))
    error = f"{CANNOT_START}: {body.error[:LOG_CHARS_MAX]}" if body.error else LACKS_TOKEN
    reason = DownReason.START_FAILED if body.error else DownReason.NO_TOKEN
    ctx.agent.streams.report_start_error(sidecar_id, error, reason)
    return empty()


def is_local_client(request: web.Request) -> bool:
    """Whether a request comes from the agent's network namespace. For ``http_socket``, that is not known."""
    if request.app[CONTEXT].is_on_host_socket(request):
        return True
    own = request.get_extra_info("sockname")
    return isinstance(own, tuple) and (request.remote == own[0] or is_loopback(request.remote or ""))
