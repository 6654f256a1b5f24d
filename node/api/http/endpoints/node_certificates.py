"""Join tokens for new hosts, expelling hosts, HTTPS certificates, and node CA rotation (Lictor extensions)."""

import msgspec
from aiohttp import web

from node.api.http.requests.context import (
    ACL_READ,
    AGENT_WRITE,
    OPERATOR_READ,
    OPERATOR_WRITE,
    Context,
    Routes,
    by_path,
)
from node.api.http.requests.errors import BadRequest, NotFound
from node.api.http.requests.options import query_bool
from node.api.http.responses.respond import json_response
from node.api.http.writes.writing import body_as, request_id
from node.backend.acl.permissions import Permission
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.host_rpcs import (
    Expel,
    Expelled,
    GetServiceToken,
    JoinTokenInfo,
    ListHostTokens,
    ListJoinTokens,
    RevokeJoinToken,
    ServiceToken,
    StoreJoinToken,
)
from node.backend.protocol.operator_rpcs import (
    CreateJoinToken,
    GetRotationStatus,
    HttpsCertificate,
    JoinTokenResponse,
    ReplaceLeakedNodeCa,
    RotateNodeCa,
    RotationResponse,
    RotationStatus,
    SignHttps,
)
from raftstate.acl import WRITE
from raftstate.model.values.durations import parse_duration_s
from raftstate.model.wire import Wire

routes = Routes("node certificates", read=OPERATOR_READ, write=OPERATOR_WRITE)
ADMITS_HOSTS = by_path(
    lambda ctx, request: (Permission("operator", WRITE), Permission("acl", WRITE)), unfiltered=True
)


class JoinTokenBody(Wire, frozen=True):
    """``PUT /v1/operator/join-token``."""

    role: str = "client"
    ttl: str = msgspec.field(default="1h", name="TTL")
    name: str = ""
    """Stores the token under this name. The fields below need it."""
    node_prefix: str = ""
    services: tuple[str, ...] = ()
    max_uses: int = 0
    ephemeral: bool = False
    """Expels its hosts when they are deregistered as dead."""


@routes.add("PUT", "/v1/operator/join-token", access=ADMITS_HOSTS, body=JoinTokenBody, response=JoinTokenResponse)
async def join_token(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Create a join token for new hosts. With a name, it is stored, and can be limited and revoked."""
    body = await body_as(ctx, request, JoinTokenBody, optional=True)
    try:
        ttl_s = parse_duration_s(body.ttl)
    except ValueError as error:
        raise BadRequest(f"TTL: {error}") from None
    if body.name:
        limits = body.node_prefix, body.services, body.max_uses
        rpc = StoreJoinToken(body.name, body.role, ttl_s, *limits, request_id(request) or "", body.ephemeral)
        return json_response(await call_operator(ctx.backend, rpc))
    if body.node_prefix or body.services or body.max_uses or body.ephemeral:
        raise BadRequest("NodePrefix, Services, MaxUses and Ephemeral need a Name, because they need a stored token")
    return json_response(await call_operator(ctx.backend, CreateJoinToken(body.role, ttl_s)))


@routes.add("GET", "/v1/operator/join-tokens", response=list[JoinTokenInfo])
async def join_tokens(ctx: Context, request: web.Request) -> web.StreamResponse:
    """List the stored join tokens, without their secrets."""
    return json_response(await call_operator(ctx.backend, ListJoinTokens()))


@routes.add("DELETE", "/v1/operator/join-token/{name}", response=bool)
async def revoke_join_token(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Revoke a stored join token. The hosts that it has admitted stay."""
    name = request.match_info["name"]
    if not await call_operator(ctx.backend, RevokeJoinToken(name, request_id(request) or "")):
        raise NotFound(f"there is no join token called {name[:80]!r}")
    return json_response(True)


@routes.add("PUT", "/v1/operator/expel/{node}", response=Expelled)
async def expel(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Expel a host: ban its node certificates, delete its ACL tokens, and revoke its service certificates.

    ``?force=true`` expels a server even if that loses the quorum.
    """
    rpc = Expel(request.match_info["node"], force=query_bool(request, "force"))
    return json_response(await call_operator(ctx.backend, rpc))


@routes.add("GET", "/v1/operator/host-tokens", access=ACL_READ, response=dict[str, str])
async def host_tokens(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The node of each ACL token that was issued to a host, by accessor ID."""
    return json_response(await call_operator(ctx.backend, ListHostTokens()))


class ServiceTokenBody(Wire, frozen=True):
    """``PUT /v1/agent/service-token``."""

    service: str
    host_token: str
    """The secret of this host's DNS token."""


@routes.add("PUT", "/v1/agent/service-token", access=AGENT_WRITE, body=ServiceTokenBody, response=ServiceToken)
async def service_token(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Fetch the token that was issued to this host for a service."""
    body = await body_as(ctx, request, ServiceTokenBody)
    rpc = GetServiceToken(ctx.agent.options.node, body.service, body.host_token)
    return json_response(await call_operator(ctx.backend, rpc))


class HttpsCertificateBody(Wire, frozen=True):
    """``PUT /v1/operator/node-ca/https-certificate``."""

    csr: str = msgspec.field(name="CSR")
    names: tuple[str, ...] = ()
    """DNS names and IP addresses, in addition to the loopback ones."""


@routes.add("PUT", "/v1/operator/node-ca/https-certificate", body=HttpsCertificateBody, response=HttpsCertificate)
async def https_certificate(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Have the node CA sign a certificate for the HTTPS API."""
    body = await body_as(ctx, request, HttpsCertificateBody)
    return json_response(await call_operator(ctx.backend, SignHttps(body.csr, body.names)))


@routes.add("PUT", "/v1/operator/node-ca/rotate", response=RotationResponse)
async def rotate(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Start rotating the node CA. Nodes switch to the new CA without a restart."""
    return json_response(await call_operator(ctx.backend, RotateNodeCa()))


@routes.add("PUT", "/v1/operator/node-ca/replace-leaked", response=RotationResponse)
async def replace_leaked(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Start replacing a node CA whose key has leaked. Nodes that are down must join again."""
    return json_response(await call_operator(ctx.backend, ReplaceLeakedNodeCa()))


@routes.add("GET", "/v1/operator/node-ca", response=RotationStatus)
async def rotation_status(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The progress of a node CA rotation, and the nodes that it is waiting for."""
    return json_response(await call_operator(ctx.backend, GetRotationStatus()))
