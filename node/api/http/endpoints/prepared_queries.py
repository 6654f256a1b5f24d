"""``/v1/query``: managing and executing prepared queries."""

from typing import TypedDict

from aiohttp import web
from msgspec import field

from node.api.http.endpoints.acl.shapes import HIDDEN
from node.api.http.reads.reading import consistency_name, headers_of, query_response, read
from node.api.http.requests.body import IndexedBody
from node.api.http.requests.context import BODY, COMMAND, Context, Routes
from node.api.http.requests.errors import BadRequest, NotFound
from node.api.http.requests.options import query_bool, read_options
from node.api.http.requests.permit import PRINCIPAL, request_token, require_any_read
from node.api.http.responses.catalog import HealthRow
from node.api.http.responses.common import Created, FreshnessRow, ResponseBody
from node.api.http.responses.respond import empty, freshness, json_response, query_headers
from node.api.http.responses.shapes import peer_health_shape
from node.api.http.writes.ids import imported_id, new_id
from node.api.http.writes.write_permissions import authorize_command
from node.api.http.writes.writing import body_as, request_digest, request_id, write
from node.backend.acl.tokens import Principal
from node.backend.fairness.scheduler import batches
from node.backend.interface import Contact, ReadMode, Reads
from node.backend.selection.failover import Execution, execute_on_server
from node.backend.selection.prepared_queries import (
    NOT_FOUND,
    backend_for,
    instances,
    location_near,
    resolve_query,
    shuffled_by_distance,
)
from node.backend.selection.wan_addresses import translate_instance
from node.server.acl_management.acl_writes import open_secrets, write_acl
from raftstate.acl import WRITE
from raftstate.model.rows.cluster_keys import query_secret_name
from raftstate.model.rows.prepared_query import PreparedQuery, QueryTemplate, ServiceQuery
from raftstate.model.rows.query_template import BadTemplate, check_template
from raftstate.model.values.clean import Name
from raftstate.model.values.durations import parse_duration_s
from raftstate.model.wire import Wire, from_fields_of
from raftstate.state import commands as c


class FailoverRow(TypedDict):
    """The datacenters that a query fails over to."""

    NearestN: int
    Datacenters: list[str] | None
    Targets: list[dict[str, str]] | None


class ServiceQueryRow(ResponseBody, frozen=True, kw_only=True):
    """The instances that a query selects."""

    service: str
    failover: FailoverRow
    only_passing: bool
    ignore_check_ids: tuple[str, ...] | None = field(name="IgnoreCheckIDs")
    near: str
    tags: tuple[str, ...] | None
    node_meta: dict[str, str] | None
    service_meta: dict[str, str] | None
    connect: bool
    peer: str


class DnsRow(Wire, frozen=True):
    """A query's DNS settings."""

    ttl: str = ""


class PreparedQueryRow(ResponseBody, frozen=True, kw_only=True):
    """A prepared query."""

    id: str
    name: str
    session: str
    token: str
    template: QueryTemplate
    service: ServiceQueryRow
    dns: DnsRow
    create_index: int
    modify_index: int


class ExplainedRow(FreshnessRow):
    """The query that a name resolves to, with its template rendered."""

    Query: PreparedQueryRow


class ExecutedRow(FreshnessRow):
    """The instances that a prepared query finds."""

    Service: str
    Nodes: list[HealthRow]
    DNS: DnsRow
    Datacenter: str
    PeerName: str
    Failovers: int


routes = Routes("prepared queries", read=BODY, write=COMMAND)


class QueryBody(IndexedBody, frozen=True):
    """``POST /v1/query`` and ``PUT /v1/query/:id``."""

    id: str = ""
    name: Name = ""
    session: str = ""
    token: str = ""
    template: QueryTemplate = QueryTemplate()
    service: ServiceQuery = ServiceQuery()
    dns: DnsRow = DnsRow()


async def _row(ctx: Context, body: QueryBody, id: str) -> PreparedQuery:
    if not body.service.service:
        raise BadRequest("Invalid prepared query: Must provide a Service name to query")
    try:
        if parse_duration_s(body.dns.ttl) < 0:
            raise ValueError("it must be 0 or more")
    except ValueError as error:
        raise BadRequest(f"Invalid prepared query: Bad DNS TTL {body.dns.ttl[:40]!r}: {error}") from None
    if body.token == HIDDEN:
        raise BadRequest(
            f"Invalid prepared query: Bad Token {HIDDEN!r}, it looks like a query definition with a redacted token"
            " was submitted"
        )
    if body.token and ctx.access is None:
        raise BadRequest("Token: ACL support disabled, so a query cannot have its own token; omit the field")
    if not all(target.datacenter or target.peer for target in body.service.failover.targets):
        raise BadRequest("Invalid prepared query: each of Service.Failover.Targets needs a Datacenter or a Peer")
    row = PreparedQuery(id, body.service, body.name, body.session, template=body.template, dns_ttl=body.dns.ttl)
    try:
        check_template(row)
    except BadTemplate as error:
        raise BadRequest(f"Invalid prepared query: {error}") from None
    return row


async def _write(ctx: Context, request: web.Request, body: QueryBody, command: c.UpsertPreparedQuery) -> str:
    """Write a query. If it has a token, it is sent to a server, which encrypts the secret."""
    if body.token:
        await authorize_command(ctx, request, command)
        query_id = await write_acl(
            ctx.unfiltered, request_token(request), command, request_id(request), body.token, request_digest(request)
        )
    else:
        query_id = await write(ctx, request, command)
    return str(query_id)


@routes.add("POST", "/v1/query", body=QueryBody, response=Created)
async def create(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Create a prepared query."""
    body = await body_as(ctx, request, QueryBody)
    if body.id:
        raise BadRequest("ID must be empty when creating a new prepared query")
    row = await _row(ctx, body, imported_id(request) or new_id(request, "prepared query"))
    return json_response({"ID": await _write(ctx, request, body, c.UpsertPreparedQuery(row))})


@routes.add("PUT", "/v1/query/{id}", body=QueryBody, response=None)
async def update(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Replace a prepared query."""
    id = request.match_info["id"].lower()
    body = await body_as(ctx, request, QueryBody)
    await _write(ctx, request, body, c.UpsertPreparedQuery(await _row(ctx, body, id), new=False))
    return empty()


@routes.add("DELETE", "/v1/query/{id}", response=None)
async def delete(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Delete a prepared query."""
    await write(ctx, request, c.DeletePreparedQuery(request.match_info["id"].lower()))
    return empty()


def query_row(row: PreparedQuery, token: str) -> PreparedQueryRow:
    """Return a prepared query as Consul shows it."""
    service_query = row.service
    failover = service_query.failover
    service = from_fields_of(
        ServiceQueryRow,
        service_query,
        failover={
            "NearestN": failover.nearest_n,
            "Datacenters": list(failover.datacenters) or None,
            "Targets": [{"Peer": item.peer, "Datacenter": item.datacenter} for item in failover.targets] or None,
        },
        ignore_check_ids=service_query.ignore_check_ids or None,
        tags=service_query.tags or None,
        node_meta=service_query.node_meta or None,
        service_meta=service_query.service_meta or None,
        peer="",
    )
    return from_fields_of(PreparedQueryRow, row, token=token, service=service, dns=DnsRow(row.dns_ttl))


async def _query_responses(ctx: Context, request: web.Request, rows: list[PreparedQuery]) -> list[PreparedQueryRow]:
    """Return the responses for queries. Their tokens are shown only with ``acl:write``."""
    principal = request.get(PRINCIPAL)
    secrets: dict[str, str] = {}
    if principal is not None and _can_write_tokens(principal):
        sealed = {query_secret_name(row.id): row.sealed_token for row in rows if row.sealed_token}
        secrets = await open_secrets(ctx.unfiltered, request_token(request), sealed)
    return [query_row(row, secrets.get(query_secret_name(row.id), HIDDEN) if row.token_hash else "") for row in rows]


def _can_write_tokens(principal: Principal) -> bool:
    return principal.authorizer.allows("acl", "", WRITE)


@routes.add("GET", "/v1/query", response=list[PreparedQueryRow])
async def queries(ctx: Context, request: web.Request) -> web.StreamResponse:
    """All prepared queries."""
    result = await read(ctx, request, "prepared_query.list", rows=False)
    return query_response(result, await _query_responses(ctx, request, result.decode(list[PreparedQuery])))


@routes.add("GET", "/v1/query/{id}", response=list[PreparedQueryRow])
async def query(ctx: Context, request: web.Request) -> web.StreamResponse:
    """A prepared query by id, in a list."""
    result = await read(ctx, request, "prepared_query.get", {"id": request.match_info["id"]}, rows=False)
    row = result.optional(PreparedQuery)
    if row is None:
        require_any_read(request, "query")
        raise NotFound(NOT_FOUND)
    return query_response(result, await _query_responses(ctx, request, [row]))


async def _may_read(ctx: Context, row: PreparedQuery) -> bool:
    return ctx.reader is None or bool((await ctx.reader.filter_result("prepared_query.list", {}, [row]))[0])


def _mode(request: web.Request) -> ReadMode:
    return read_options(request.query, request.headers).mode


@routes.add("GET", "/v1/query/{id:.+}/explain", response=ExplainedRow)
async def explain(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The query that an ID or name resolves to, with its template rendered."""
    mode = _mode(request)
    row = await resolve_query(ctx.unfiltered, request.match_info["id"], mode)
    if not await _may_read(ctx, row):
        require_any_read(request, "query")
        raise NotFound(NOT_FOUND)
    (rendered,) = await _query_responses(ctx, request, [row])
    value: ExplainedRow = {"Query": rendered, **freshness(ctx.backend.contact(), consistency_name(mode))}
    return json_response(value)


@routes.add("GET", "/v1/query/{id:.+}/execute", response=ExecutedRow)
async def execute(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Run a query by its id or name."""
    limit = _limit(request)
    connect = request.query.get("connect") != "" and query_bool(request, "connect")
    mode = _mode(request)
    name = request.match_info["id"]
    row = await resolve_query(ctx.unfiltered, name, mode)
    found = Execution([], ctx.datacenter)
    contact = ctx.backend.contact()
    headers: dict[str, str] = {}
    # Only a datacenter's own nodes can use the token that is stored in its query.
    needs_server = ctx.is_remote and bool(row.token_hash)
    backend: Reads = ctx.unfiltered
    if not needs_server:
        is_restricted = False
        if ctx.access is not None:
            backend, reader = await backend_for(ctx.unfiltered, ctx.access, row, request[PRINCIPAL])
            # With failover, the server decides: the token may be able to read the service in another datacenter.
            may_find = row.service.failover.is_set or reader.can_read("service", row.service.service)
            if not may_find and not await _may_read(ctx, row):
                raise NotFound(NOT_FOUND)  # an empty result would reveal the service's name
            is_restricted = not reader.can_read_all("service", "node")
        matches, result = await instances(backend, row.service, mode, connect=connect)
        found = Execution(matches, ctx.datacenter, filtered=is_restricted)
        headers = headers_of(result)
    if needs_server or (not found.instances and row.service.failover.is_set):
        token = request_token(request) if ctx.access is None else ctx.access.secret_for(request_token(request))
        found = await execute_on_server(ctx.unfiltered, name, token, mode, connect=connect)
        if found.outage_ms:
            contact = Contact(False, found.outage_ms)
            mode = "stale"
        index = int(headers.get("X-Consul-Index", row.modify_index))
        headers |= query_headers(index, contact.known_leader, contact.last_contact_ms, consistency_name(mode))
    near = "" if found.failovers else request.query.get("near", "") or row.service.near
    origin = await location_near(backend, near, ctx.agent.node_row(), request.remote or "")
    matches = shuffled_by_distance(found.instances, origin)[: limit or None]
    if ctx.agent.options.translates(found.datacenter):
        matches = list(map(translate_instance, matches))
    value: ExecutedRow = {
        "Service": row.service.service,
        "Nodes": [peer_health_shape(found.peer, item) async for batch in batches(matches) for item in batch],
        "DNS": DnsRow(row.dns_ttl),
        "Datacenter": found.datacenter,
        "PeerName": found.peer,
        "Failovers": found.failovers,
        # The body must not reveal whether hidden data exists; only the header does.
        **freshness(contact, consistency_name(mode), filtered=found.filtered),
    }
    return json_response(value, headers=headers)


def _limit(request: web.Request) -> int:
    provided = request.query.get("limit", "")
    if not provided:
        return 0
    if not (provided.isascii() and provided.removeprefix("-").isdigit()) or len(provided) > 10:
        raise BadRequest(f"Bad limit: {provided[:20]!r} is not a number")
    return max(int(provided), 0)
