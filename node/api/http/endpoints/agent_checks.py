"""``/v1/agent/check…``: the checks of this node."""

from aiohttp import web

from node.api.http.acl.registration_permissions import CHECK_WRITE, check_permissions
from node.api.http.reads.reading import filtered
from node.api.http.requests.context import BODY, FILTER, Context, Routes
from node.api.http.requests.errors import BadRequest
from node.api.http.requests.options import path_part, read_options
from node.api.http.requests.permit import require_permissions
from node.api.http.responses.respond import empty, filtered_by_acls, json_response
from node.api.http.responses.shapes import check_row
from node.api.http.writes.writing import body_as
from node.config.definitions.services_and_checks import CheckDefinition
from raftstate.model.rows.catalog import CRITICAL, PASSING, WARNING, Check
from raftstate.model.wire import Wire

routes = Routes("agent checks", read=FILTER, write=CHECK_WRITE)


@routes.add("GET", "/v1/agent/checks", response=dict[str, Check])
async def checks(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The checks registered with this agent, by id."""
    options = read_options(request.query, request.headers)
    rows = [check_row(check.row) for _, check in sorted(ctx.local.checks.items())]
    acl_headers = filtered_by_acls(len(rows) < len(ctx.agent.local.checks))
    return json_response({row.check_id: row for row in await filtered(rows, options, Check)}, headers=acl_headers)


@routes.add("PUT", "/v1/agent/check/register", access=BODY, body=CheckDefinition)
async def register(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Register a check on this node or one of its services."""
    definition = await body_as(ctx, request, CheckDefinition)
    if not definition.name:
        raise BadRequest("Missing check name")
    require_permissions(request, *check_permissions(ctx.agent, definition))
    await ctx.agent.registrations.register_check(definition)
    return empty()


def _id(request: web.Request) -> str:
    return path_part(request, "id", "check ID")


@routes.add("PUT", "/v1/agent/check/deregister/{id:.*}")
async def deregister(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Deregister a check."""
    await ctx.agent.registrations.deregister_check(_id(request))
    return empty()


async def _update_ttl(ctx: Context, request: web.Request, status: str) -> web.Response:
    await ctx.agent.registrations.update_ttl(_id(request), status, request.query.get("note", ""))
    return empty()


@routes.add("PUT", "/v1/agent/check/pass/{id:.*}")
async def set_passing(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Set a TTL check to passing."""
    return await _update_ttl(ctx, request, PASSING)


@routes.add("PUT", "/v1/agent/check/warn/{id:.*}")
async def set_warning(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Set a TTL check to warning."""
    return await _update_ttl(ctx, request, WARNING)


@routes.add("PUT", "/v1/agent/check/fail/{id:.*}")
async def set_critical(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Set a TTL check to critical."""
    return await _update_ttl(ctx, request, CRITICAL)


class Update(Wire, frozen=True):
    """``PUT /v1/agent/check/update/:id``."""

    status: str = ""
    output: str = ""


@routes.add("PUT", "/v1/agent/check/update/{id:.*}", body=Update)
async def update(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Set a TTL check's status and output."""
    body = await body_as(ctx, request, Update, lossy=True)  # the status must count, whatever a program has printed
    if body.status not in (PASSING, WARNING, CRITICAL):
        raise BadRequest(f"Invalid check status: '{body.status[:40]}'")
    await ctx.agent.registrations.update_ttl(_id(request), body.status, body.output)
    return empty()
