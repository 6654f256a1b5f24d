"""``GET /v1/agent/open-calls``: what a drain is waiting for (Lictor extension)."""

from aiohttp import web

from node.api.http.requests.context import FILTER, Context, Routes
from node.api.http.responses.respond import filtered_by_acls, json_response
from node.backend.fairness.subtasks import gather
from node.backend.selection.server_names import SERVER_SERVICE
from raftstate.model.proxy.draining import OPEN_CALLS_PATH, InstanceCalls
from raftstate.model.rows.catalog import CRITICAL, KIND_CONNECT_PROXY, SIDECAR_SUFFIX

routes = Routes("agent")


@routes.add("GET", OPEN_CALLS_PATH, access=FILTER, response=list[InstanceCalls])
async def open_calls(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The inbound calls that are open at each of this agent's instances, or only at each ``?id=``.

    This includes instances that were deregistered, and are draining.
    """
    leaving = ctx.agent.streams.leaving()
    services = {item.instance: item.service for item in leaving if ctx.may_read("service", item.service)}
    for id, item in ctx.local.services.items():
        if item.row.kind != KIND_CONNECT_PROXY and id != SERVER_SERVICE:
            services[id] = item.row.service
    selected = sorted(services.keys() & request.query.getall("id", list(services)))
    rows = await gather(*(_describe(ctx, id, services[id]) for id in selected))
    return json_response(rows, headers=filtered_by_acls(len(ctx.local.services) < len(ctx.agent.local.services)))


async def _describe(ctx: Context, instance: str, service: str) -> InstanceCalls:
    local = ctx.agent.local
    sidecar = ctx.agent.streams.serving(instance)
    sidecar_id = sidecar.id if sidecar is not None else instance + SIDECAR_SUFFIX
    checks = [check for id in (instance, sidecar_id) for check in local.health(id)[1]]
    if not ctx.may_read("node", local.node):
        checks = [check for check in checks if check.service_id]
    app = local.services.get(instance)
    return InstanceCalls(
        instance,
        service,
        accepts_calls=app is None or bool(app.row.port or app.row.kind),
        has_proxy=sidecar is not None or ctx.agent.streams.health.in_grace(sidecar_id),
        calls=await ctx.agent.streams.count_calls(sidecar) if sidecar is not None else None,
        critical_checks=tuple(dict.fromkeys(check.name for check in checks if check.status == CRITICAL)),
    )
