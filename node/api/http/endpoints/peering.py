"""``/v1/peering``: peerings with other clusters, and the services that are exported to and imported from them."""

from typing import Any, TypedDict

from aiohttp import web

from node.api.http.reads.reading import ReadResult, query_response, read
from node.api.http.requests.context import Access, Context, Routes, by_path
from node.api.http.requests.errors import BadRequest, HttpError
from node.api.http.responses.peering import (
    ExportedServiceRow,
    ImportedServiceRow,
    PeeringRow,
    peering_row,
)
from node.api.http.responses.respond import empty, json_response
from node.api.http.writes.writing import body_as
from node.backend.acl.permissions import Permission
from node.backend.protocol import peering_rpcs as rpcs
from node.backend.protocol.declarations import call_operator
from node.config.input.consul_json import Duration
from raftstate.acl import READ, WRITE
from raftstate.model.rows.peering import Peering
from raftstate.model.wire import Wire


def _requires(resource: str, access: int) -> Access:
    return by_path(lambda ctx, request: (Permission(resource, access),), unfiltered=True)


routes = Routes("peering", read=_requires("peering", READ), write=_requires("peering", WRITE))


class TokenRequest(Wire, frozen=True):
    """The body of ``POST /v1/peering/token``. ``TTL`` is a Lictor extension."""

    peer_name: str = ""
    meta: dict[str, str] | None = None
    server_external_addresses: tuple[str, ...] | None = None
    ttl: Duration = 0.0


class EstablishRequest(Wire, frozen=True):
    """The body of ``POST /v1/peering/establish``."""

    peer_name: str = ""
    peering_token: str = ""
    meta: dict[str, str] | None = None


class Established(TypedDict):
    """The response to ``POST /v1/peering/establish``."""


def _require(value: str, field: str) -> str:
    if not value:
        raise BadRequest(f"{field} is required in the payload")
    return value


@routes.add("POST", "/v1/peering/token", body=TokenRequest, response=rpcs.GeneratedToken)
async def generate_token(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Generate a token with which another cluster can establish a peering. It works once, and expires."""
    body = await body_as(ctx, request, TokenRequest)
    name = _require(body.peer_name, "PeerName")
    addresses = body.server_external_addresses or ()
    rpc = rpcs.GenerateToken(name, body.meta or {}, addresses, body.ttl or rpcs.TOKEN_TTL_S)
    return json_response(await call_operator(ctx.unfiltered, rpc))


@routes.add("POST", "/v1/peering/establish", body=EstablishRequest, response=Established)
async def establish(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Establish a peering with another cluster's token."""
    body = await body_as(ctx, request, EstablishRequest)
    name = _require(body.peer_name, "PeerName")
    token = _require(body.peering_token, "PeeringToken")
    await call_operator(ctx.unfiltered, rpcs.Establish(name, token, body.meta or {}))
    return json_response({})


async def _read(ctx: Context, request: web.Request, query: str, params: dict[str, Any]) -> ReadResult:
    """Read peerings, with an index that also covers the services in their `_rows`."""
    return await read(ctx, request, query, params, rows=False, depends_on=("imports", "exports"))


async def _rows(ctx: Context, peerings: list[Peering]) -> list[PeeringRow]:
    links = await rpcs.peer_links(ctx.unfiltered) if any(row.is_established for row in peerings) else {}
    return [peering_row(row, links.get(row.id)) for row in peerings]


@routes.add("GET", "/v1/peerings", response=list[PeeringRow])
async def list_peerings(ctx: Context, request: web.Request) -> web.StreamResponse:
    """All peerings, with the state of their links."""
    result = await _read(ctx, request, "peering.list", {})
    return query_response(result, await _rows(ctx, result.decode(list[Peering])))


@routes.add("GET", "/v1/peering/{name}", response=PeeringRow)
async def read_peering(ctx: Context, request: web.Request) -> web.StreamResponse:
    """A peering, with the state of its link."""
    name = request.match_info["name"]
    result = await _read(ctx, request, "peering.get", {"name": name.lower()})
    if (row := result.optional(Peering)) is None:
        raise HttpError(404, f"Peering not found for {name[:80]!r}", result.headers)
    return query_response(result, (await _rows(ctx, [row]))[0])


@routes.add("DELETE", "/v1/peering/{name}")
async def delete_peering(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Delete a peering. This ends the peer's access at once, even if the peer is unreachable."""
    await call_operator(ctx.unfiltered, rpcs.RemovePeering(request.match_info["name"].lower()))
    return empty()


@routes.add("GET", "/v1/exported-services", access=_requires("mesh", READ), response=list[ExportedServiceRow])
async def exported_services(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The exported services and their consumers, with wildcards resolved."""
    result = await read(ctx, request, "exports.list", rows=False)
    return query_response(result, result.raw)


@routes.add("GET", "/v1/imported-services", access=_requires("mesh", READ), response=list[ImportedServiceRow])
async def imported_services(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The services that peers export to this cluster."""
    result = await _read(ctx, request, "peering.list", {})
    rows = await _rows(ctx, result.decode(list[Peering]))
    pairs = sorted((name, row["Name"]) for row in rows for name in row["StreamStatus"]["ImportedServices"] or ())
    return query_response(result, [{"Service": service, "SourcePeer": peer} for service, peer in pairs])
