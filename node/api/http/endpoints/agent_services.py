"""``/v1/agent/service…``: what is registered on this node."""

import asyncio
import hashlib
import re
from collections.abc import Callable
from typing import Any, cast

from aiohttp import web
from msgspec.structs import replace

from node.agent.local import Item, LocalService
from node.api.http.acl.registration_permissions import SERVICE_WRITE, registration_permissions
from node.api.http.reads.reading import filtered
from node.api.http.requests.context import BODY, FILTER, Context, Routes, by_path, requires_read
from node.api.http.requests.errors import BadRequest, NotFound
from node.api.http.requests.options import path_part, query_bool, read_options, wait_of
from node.api.http.requests.permit import require_any_read, require_permissions
from node.api.http.responses.catalog import AgentHealthRow, AgentServiceRow, AggregatedStatus, ExposeRow
from node.api.http.responses.respond import empty, filtered_by_acls, json_response
from node.api.http.responses.shapes import agent_health_check_row, agent_service_shape
from node.api.http.writes.writing import body_as
from node.backend.acl.permissions import Permission, node_write
from node.backend.selection.server_names import SERVER_SERVICE
from node.config.definitions.services_and_checks import ServiceDefinition
from raftstate.acl import READ
from raftstate.model.proxy.local_sidecars import LOCAL_SIDECARS_PATH, LocalSidecar
from raftstate.model.rows.catalog import CRITICAL, PASSING, SIDECAR_SUFFIX, WARNING, is_maintenance
from raftstate.model.wire import to_json

routes = Routes("agent services", read=FILTER, write=SERVICE_WRITE)


@routes.add("GET", "/v1/agent/services", response=dict[str, AgentServiceRow])
async def services(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The services registered with this agent, by id."""
    options = read_options(request.query, request.headers)
    listed = [
        id for id in sorted(ctx.agent.local.services) if id != SERVER_SERVICE or not ctx.agent.options.is_server
    ]
    rows = [_service_row(ctx, ctx.local.services[id]) for id in listed if id in ctx.local.services]
    hidden = filtered_by_acls(len(rows) < len(listed))
    return json_response({row.id: row for row in await filtered(rows, options, AgentServiceRow)}, headers=hidden)


def _service_row(ctx: Context, service: LocalService) -> AgentServiceRow:
    """Return a service, including the proxy settings that only its agent knows."""
    rendered = agent_service_shape(service.row, ctx.agent.options.datacenter)
    proxy_definition = service.definition.proxy
    if proxy_definition is None or not rendered.proxy:
        return rendered
    pairs = zip(rendered.proxy.upstreams, proxy_definition.upstreams, strict=True)
    upstreams = tuple(replace(row, datacenter=item.datacenter, mesh_gateway=item.mesh_gateway) for row, item in pairs)
    paths = tuple(replace(path, protocol=path.protocol or "http") for path in proxy_definition.expose.paths)
    proxy = replace(rendered.proxy, upstreams=upstreams, mesh_gateway=proxy_definition.mesh_gateway)
    return replace(
        rendered, proxy=replace(proxy, expose=ExposeRow(checks=proxy_definition.expose.checks, paths=paths))
    )


# The paths of write endpoints are not service IDs: a GET on them returns 405, as in Consul.
@routes.add(
    "GET", "/v1/agent/service/{id:(?!register$|deregister/|maintenance/).*}", access=BODY, response=AgentServiceRow
)
async def service(ctx: Context, request: web.Request) -> web.StreamResponse:
    """One local service. With ``?hash=``, blocks until it changes."""
    service_id = request.match_info["id"]

    def current_row() -> AgentServiceRow | None:
        local_service = ctx.local.services.get(service_id)
        if local_service is None:
            return None
        rendered = _service_row(ctx, local_service)
        return replace(rendered, content_hash=hashlib.sha256(to_json(rendered)).hexdigest()[:16])

    def has_changed() -> bool:
        row = current_row()
        return row is None or row.content_hash != request.query["hash"]

    if request.query.get("hash"):
        wait_s = wait_of(request.query, ctx.options.default_wait_s)
        await _wait_for_change(ctx, lambda item: item == ("service", service_id), wait_s, has_changed)
    rendered = current_row()
    if rendered is None:
        require_any_read(request, "service")
        raise NotFound(f"unknown service ID: {service_id}")
    require_permissions(request, Permission("service", READ, rendered.service))
    # A sidecar listens on the node's advertised address, but its token may lack agent:read to look that up.
    headers = {
        "X-Consul-ContentHash": rendered.content_hash,
        "X-Lictor-Node-Address": ctx.agent.options.address_for_proxies,
    }
    return json_response(rendered, headers=headers)


@routes.add("GET", LOCAL_SIDECARS_PATH, response=list[LocalSidecar])
async def sidecars(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The sidecars of this agent's services (Lictor extension). With ``?hash=``, blocks until they change."""

    def rows() -> list[LocalSidecar]:
        services = ctx.local.services
        return [
            LocalSidecar(
                instance,
                app.row.service,
                item.origin.is_declared,
                item.origin.namespaced,
                ctx.agent.streams.pid_of(item.row.id),
            )
            for instance, app in sorted(services.items())
            if not app.row.kind
            and (item := services.get(instance + SIDECAR_SUFFIX)) is not None
            and item.row.proxy is not None
            and item.row.proxy.destination_service_id == instance
        ]

    def content_hash() -> str:
        return hashlib.sha256(to_json(rows())).hexdigest()[:16]

    def matters(item: Item) -> bool:
        return item[0] == "service" or item[1].endswith(SIDECAR_SUFFIX)  # a stream's check follows its process

    if known := request.query.get("hash"):
        wait_s = wait_of(request.query, ctx.options.default_wait_s)
        await _wait_for_change(ctx, matters, wait_s, lambda: content_hash() != known)
    hidden = filtered_by_acls(len(ctx.local.services) < len(ctx.agent.local.services))
    return json_response(rows(), headers={"X-Consul-ContentHash": content_hash(), **hidden})


async def _wait_for_change(
    ctx: Context, matters: Callable[[Item], bool], timeout_s: float, done: Callable[[], bool]
) -> None:
    """Wait until a change to an item that matters makes ``done`` true, or until the timeout."""
    wake = asyncio.Event()
    stop = ctx.agent.local.listen(lambda changed: wake.set() if matters(changed) else None)
    try:
        async with asyncio.timeout(timeout_s):
            while not done():
                wake.clear()
                await wake.wait()
    except TimeoutError:
        return
    finally:
        stop()


@routes.add("PUT", "/v1/agent/service/register", access=BODY, body=ServiceDefinition)
async def register(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Register a service with this agent, together with its checks and its sidecar.

    With ``?keep-separate-checks`` (Lictor extension), ``?replace-existing-checks`` keeps those that were registered
    separately.
    """
    definition = await body_as(ctx, request, ServiceDefinition)
    provided = request.query.get("replace-existing-checks")
    if provided:
        query_bool(request, "replace-existing-checks")
    replace_checks = provided in ("", "true")  # Consul accepts no other spelling of true here
    require_permissions(request, *registration_permissions(ctx.agent, definition))
    removes = replace_checks and "keep-separate-checks" not in request.query
    await ctx.agent.registrations.register_service(
        definition, replace_checks=replace_checks, remove_separate_checks=removes
    )
    return empty()


@routes.add("PUT", "/v1/agent/service/deregister/{id:.*}")
async def deregister(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Deregister a service, its checks and its sidecar.

    With ``?holder=PID`` (Lictor extension), a sidecar says that it exits. That fails if another has taken over.
    """
    service_id = path_part(request, "id", "service ID")
    if owner := request.query.get("holder", ""):
        ctx.agent.streams.require_no_other_owner(service_id, owner)
        ctx.agent.app_checks.outlast(service_id)
    await ctx.agent.registrations.deregister_service(service_id)
    return empty()


async def _set_maintenance(ctx: Context, request: web.Request, service_id: str) -> None:
    if "enable" not in request.query:
        raise BadRequest("Missing value for enable")
    enable = query_bool(request, "enable")
    if "recheck" in request.query:
        await ctx.agent.checks.recheck(service_id)
    await ctx.agent.registrations.set_maintenance(service_id, enable, request.query.get("reason", ""))


@routes.add("PUT", "/v1/agent/service/maintenance/{id:.*}")
async def service_maintenance(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Enable or disable maintenance mode for a service. ``?recheck`` (Lictor extension) runs its checks first."""
    service_id = path_part(request, "id", "service ID")
    await _set_maintenance(ctx, request, service_id)
    return empty()


@routes.add("PUT", "/v1/agent/maintenance", access=by_path(lambda ctx, _: (node_write(ctx.agent.options.node),)))
async def node_maintenance(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Enable or disable maintenance mode for this node. ``?recheck`` (Lictor extension) runs all checks first."""
    await _set_maintenance(ctx, request, "")
    return empty()


MAINTENANCE = "maintenance"
_HEALTH_STATUS = {PASSING: 200, WARNING: 429, CRITICAL: 503, MAINTENANCE: 503}
_STATUSES = (*_HEALTH_STATUS.values(), 404)


def _health_entry(ctx: Context, service_id: str) -> AgentHealthRow:
    status, checks = ctx.local.health(service_id)
    service = ctx.local.services[service_id]
    if any(is_maintenance(check) for check in checks):
        status = MAINTENANCE
    return {
        "AggregatedStatus": cast(AggregatedStatus, status),
        "Service": _service_row(ctx, service),
        "Checks": [agent_health_check_row(check) for check in checks],
    }


def _health_response(request: web.Request, status: str, value: Any, code: int) -> web.Response:
    """Respond with JSON, or with only the status if a parameter or header asks for text."""
    reason = {"X-Consul-Reason": re.sub(r"[^ -~]", " ", status)}  # it may contain client input
    if request.query.get("format") == "text" or request.headers.get("Accept", "").startswith("text/plain"):
        return web.Response(text=status, status=code, headers=reason)
    return json_response(value, status=code, headers=reason)


@routes.add(
    "GET",
    "/v1/agent/health/service/id/{id:.*}",
    access=BODY,
    response=AgentHealthRow,
    statuses=_STATUSES,
    text="text/plain",
)
async def health_by_id(ctx: Context, request: web.Request) -> web.StreamResponse:
    """A local service's health. The status code is 200, 429 or 503, or 404 for an unknown service."""
    service_id = request.match_info["id"]
    if service_id not in ctx.local.services:
        require_any_read(request, "service")
        unknown = {"AggregatedStatus": CRITICAL, "Service": None, "Checks": None}
        return _health_response(request, f"ServiceId {service_id} not found", unknown, 404)
    entry = _health_entry(ctx, service_id)
    return _health_response(request, entry["AggregatedStatus"], entry, _HEALTH_STATUS[entry["AggregatedStatus"]])


@routes.add(
    "GET",
    "/v1/agent/health/service/name/{name:.*}",
    access=requires_read("service", "name"),
    response=list[AgentHealthRow],
    statuses=_STATUSES,
    text="text/plain",
)
async def health_by_name(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The health of all local instances of a service. The status code reflects the worst instance."""
    name = request.match_info["name"]
    entries = [
        _health_entry(ctx, service_id)
        for service_id, service in sorted(ctx.local.services.items())
        if service.row.service == name
    ]
    if not entries:
        return _health_response(request, f"ServiceName {name} Not Found", [], 404)
    order = tuple(_HEALTH_STATUS)
    worst = max((entry["AggregatedStatus"] for entry in entries), key=order.index)
    return _health_response(request, worst, entries, _HEALTH_STATUS[worst])
