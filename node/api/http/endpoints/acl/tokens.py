"""``/v1/acl``: bootstrap, tokens, and the endpoints of Consul's access control that are not supported."""

import datetime
import socket
import uuid
from collections.abc import Iterable, Iterator, Sequence
from typing import Never

import msgspec
from aiohttp import web

from node.api.http.endpoints.acl.crud import (
    decrypt_secrets,
    deleted_since,
    id_from_path,
    policy_names,
    reading_back,
    replace,
    role_names,
    when_enabled,
    write,
)
from node.api.http.endpoints.acl.links import LinkIds, given_links, link_queries, linked_names, resolved_links
from node.api.http.endpoints.acl.shapes import (
    HIDDEN,
    TokenBody,
    policy_row,
    role_row,
    service_identities,
    templated_policies_from,
    token_hash,
    token_row,
)
from node.api.http.endpoints.sidecar_startup import is_local_client
from node.api.http.reads.lists import list_response
from node.api.http.reads.reading import query_response, read
from node.api.http.reads.view_rows import typed_rows
from node.api.http.requests.context import ACL_READ, ACL_WRITE, OPEN, OPEN_UNFILTERED, Context, Routes
from node.api.http.requests.errors import BadRequest, HttpError, NotFound, NotSupported
from node.api.http.requests.permit import request_token
from node.api.http.responses.acl import TokenRow
from node.api.http.responses.respond import json_response
from node.api.http.writes.ids import new_id
from node.api.http.writes.writing import body_as
from node.backend.acl.tokens import NOT_FOUND, hash_secret, using_token
from node.backend.fairness.pages import Page, pages_of
from node.backend.fairness.scheduler import pause
from node.config.trusted_network import ADVICE, trusts_network
from node.errors import Refused
from raftstate.clock import utc_now
from raftstate.model.reason_codes import TOKEN_NOT_FOUND
from raftstate.model.rows.acl import ANONYMOUS_ID, MANAGEMENT_ID, Bootstrap, Grants, Policy, Role, Token, expired
from raftstate.model.values.durations import input_duration_s
from raftstate.model.values.input_warnings import warn
from raftstate.model.values.times import format_time
from raftstate.model.wire import Wire
from raftstate.state import commands as c
from raftstate.state.refusal import INVALID

routes = Routes("tokens", when_enabled, read=ACL_READ, write=ACL_WRITE)
TTL_MIN_S = 60.0
TTL_MAX_S = 366 * 24 * 3600.0
"""The limits on a token's TTL. Consul allows only 24 hours, which is too short for a CI job or Prometheus."""

RESERVED = "00000000-0000-0000-0000-0000000000"
"""The ID prefix of built-in objects."""

POST_ONLY = frozenset({"login", "logout", "oidc/auth-url", "oidc/callback"})


class BootstrapBody(Wire, frozen=True):
    """``PUT /v1/acl/bootstrap``."""

    bootstrap_secret: str = ""


@routes.add("PUT", "/v1/acl/bootstrap", access=OPEN_UNFILTERED, body=BootstrapBody, response=TokenRow)
async def bootstrap(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Create the initial management token. Allowed only once, and only from this host or a trusted network."""
    if not (_from_this_host(request) or trusts_network()):
        raise HttpError(
            403,
            "Permission denied: ACL bootstrap is allowed only from the agent's own host; run it there, or set "
            f"acl.tokens.initial_management. Or, {ADVICE} on this agent",
        )
    body = await body_as(ctx, request, BootstrapBody, optional=True)
    secret = _validate_uuid(body.bootstrap_secret, "BootstrapSecret") if body.bootstrap_secret else str(uuid.uuid4())
    row = Token(
        new_id(request, "acl token"),
        hash_secret(secret),
        description="Bootstrap Token (Global Management)",
        policies=(MANAGEMENT_ID,),
    )
    if not await write(ctx, request, c.BootstrapACL(row), secret):
        existing = (await ctx.backend.query("acl.bootstrap")).decode(Bootstrap)
        raise HttpError(
            403, f"Permission denied: ACL bootstrap no longer allowed (reset index: {existing.modify_index})"
        )
    with using_token(secret):
        return await respond_with_token(ctx, request, row.accessor_id, secret)


def _from_this_host(request: web.Request) -> bool:
    transport = request.transport
    if transport is not None and transport.get_extra_info("socket").family == socket.AF_UNIX:
        return True
    return is_local_client(request)


def _validate_uuid(provided: str, what: str) -> str:
    """Validate a UUID and return it in its original case, which clients match on. Raises BadRequest."""
    try:
        normalized = str(uuid.UUID(provided))
    except ValueError:
        raise BadRequest(f"{what} must be a UUID; omit it to have one generated") from None
    if normalized.startswith(RESERVED):
        raise BadRequest(f"Invalid Token: {what} - UUIDs with the prefix {RESERVED!r} are reserved")
    return provided if provided.lower() == normalized else normalized


async def respond_with_token(ctx: Context, request: web.Request, accessor_id: str, secret: str = "") -> web.Response:
    """Respond with a token that was just written.

    The response includes its secret if ``secret`` is passed, or if the request's token has ``acl:write``.
    """
    return json_response(await _token_response(ctx, request, await _token(ctx, accessor_id), secret))


async def _read_token(ctx: Context, request: web.Request, accessor_id: str, secret: str = "") -> web.Response:
    """Respond with a token, honoring the request's query options."""
    result = await read(ctx, request, "acl.token", {"accessor_id": accessor_id}, rows=False)
    row = _require_unexpired(result.optional(Token), result.headers)
    return query_response(result, await _token_response(ctx, request, row, secret))


async def _token_response(ctx: Context, request: web.Request, row: Token, secret: str) -> TokenRow:
    secret = secret or (await _secrets(ctx, request, [row])).get(row.accessor_id, "")
    rendered = token_row(row, *await linked_names(ctx, row), secret)
    return await _expanded(ctx, row, rendered) if "expanded" in request.query else rendered


async def _secrets(ctx: Context, request: web.Request, rows: Iterable[Token]) -> dict[str, str]:
    """Return the secrets of tokens by accessor id; none if the request's token may not write tokens."""
    return await decrypt_secrets(
        ctx, request, {row.accessor_id: row.sealed_secret for row in rows if row.sealed_secret}
    )


async def _expanded(ctx: Context, row: Token, rendered: TokenRow) -> TokenRow:
    """Return a token's response with its policies and roles expanded."""
    policies = {item.id: item for item in (await ctx.backend.query("acl.policies")).decode(list[Policy])}
    roles = {item.id: item for item in (await ctx.backend.query("acl.roles")).decode(list[Role])}
    token_roles = [roles[id] for id in row.roles if id in roles]
    ids = dict.fromkeys([*row.policies, *(id for item in token_roles for id in item.policies)])
    assert ctx.access is not None
    return msgspec.structs.replace(
        rendered,
        expanded_policies=[policy_row(policies[id]) for id in ids if id in policies],
        expanded_roles=[role_row(item, {id: policy.name for id, policy in policies.items()}) for item in token_roles],
        default_policy="allow" if ctx.access.tokens.default else "deny",
        down_policy="deny" if ctx.access.tokens.deny_offline_after_s else "extend-cache",
        resolved_by_agent=ctx.agent.options.node,
    )


def _services(row: Token) -> Iterator[str]:
    """Yield the names of a token's service identities."""
    yield from (identity.service_name for identity in row.service_identities)
    for policy in row.templated_policies:
        if policy.template_name == "builtin/service" and policy.template_variables is not None:
            yield policy.template_variables.name


async def _token(ctx: Context, accessor_id: str) -> Token:
    result = await ctx.backend.query("acl.token", {"accessor_id": accessor_id})
    return _require_unexpired(result.decode(Token) if result.raw is not None else None)


def _require_unexpired(row: Token | None, headers: dict[str, str] | None = None) -> Token:
    """Return the token if it exists and has not expired. Otherwise raise HttpError with these headers."""
    if row is None or (row.expiration_time and expired(row.expiration_time, utc_now())):
        raise HttpError(403, NOT_FOUND, headers, reason=TOKEN_NOT_FOUND)  # Consul's status and text
    return row


@routes.add("GET", "/v1/acl/tokens", response=list[TokenRow])
async def tokens(ctx: Context, request: web.Request) -> web.StreamResponse:
    """All tokens, optionally filtered by ``?policy=``, ``?role=``, ``?authmethod=`` and ``?servicename=``."""
    result = await read(ctx, request, "acl.list", rows=False)
    policies = await policy_names(ctx)
    roles = await role_names(ctx)
    now = utc_now()
    policy, role = (request.query.get(name, "").lower() for name in ("policy", "role"))
    method, service = (request.query.get(name, "") for name in ("authmethod", "servicename"))
    listed: list[tuple[Token, str, str]] = []
    for page in pages_of(result.raw):
        matching = {
            position: row
            for position, row in enumerate(typed_rows(page.rows, Token))
            if not (row.expiration_time and expired(row.expiration_time, now))
            and (not policy or policy in row.policies)
            and (not role or role in row.roles)
            and (not method or method == row.auth_method)
            and (not service or service in _services(row))
        }
        if matching:
            secrets = await _secrets(ctx, request, matching.values())
            hashes = page.rendition("hashes", _token_hashes).decode().split()
            listed += [
                (row, secrets.get(row.accessor_id, ""), hashes[position]) for position, row in matching.items()
            ]
        await pause()

    def shape(batch: Sequence[tuple[Token, str, str]]) -> list[TokenRow]:
        return [token_row(row, policies, roles, secret, digest) for row, secret, digest in batch]

    return await list_response(listed, shape, result.headers, is_uniform=True)


def _token_hashes(page: Page) -> bytes:
    """They are a third of the work for a list, so the page keeps them. Decrypted secrets are never kept."""
    return " ".join(map(token_hash, typed_rows(page.rows, Token))).encode()


@routes.add("PUT", "/v1/acl/token", body=TokenBody, response=TokenRow)
async def create(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Create a token."""
    body = await body_as(ctx, request, TokenBody, optional=True)
    if body.accessor_id:
        accessor = _validate_uuid(body.accessor_id, "AccessorID")
        existing = await ctx.backend.query("acl.token", {"accessor_id": accessor})
        if existing.raw is not None and existing.decode(Token).accessor_id != accessor:  # differs only in case
            raise BadRequest(f"Invalid Token: AccessorID {accessor} is already in use")
    else:
        accessor = _new_accessor(request, local=body.local is True)
    secret = _validate_uuid(body.secret_id, "SecretID") if body.secret_id else str(uuid.uuid4())
    if body.auth_method:
        raise BadRequest("AuthMethod field is disallowed outside of login: POST /v1/acl/login")
    links = given_links(body) or await resolved_links(ctx, body)
    row = _row(body, links, accessor, hash_secret(secret), local=body.local is True)
    row = msgspec.structs.replace(row, expiration_time=_expiration(body))
    try:
        return await _create(ctx, request, row, secret)
    except Refused as error:
        if error.reason == INVALID:
            await resolved_links(ctx, body)  # it reports an unknown ID in Consul's words
        raise


def _new_accessor(request: web.Request, *, local: bool) -> str:
    """Local and global tokens are stored in different datacenters, so one request ID must not give both the same."""
    return new_id(request, "local acl token" if local else "acl token")


async def _create(ctx: Context, request: web.Request, row: Token, secret: str) -> web.Response:
    """Store a new token, and respond with it."""
    params = {"accessor_id": row.accessor_id}
    with reading_back(ctx, request, ("acl.token", params), *link_queries(row)):
        if not await write(ctx, request, c.UpsertToken(row, cas_index=0), secret):
            raise HttpError(400, f"Invalid Token: AccessorID {row.accessor_id} is already in use")
        result = await ctx.backend.query("acl.token", params)
        if result.raw is None:
            raise deleted_since(f"Token {row.accessor_id}")
        stored = result.decode(Token)
        # A retry has generated a secret of its own, but gets that of the first attempt.
        known_secret = secret if stored.secret_hash == row.secret_hash else ""
        return json_response(await _token_response(ctx, request, _require_unexpired(stored), known_secret))


def _row(body: TokenBody, links: LinkIds, accessor: str, secret_hash: str, *, local: bool) -> Token:
    if body.name:
        raise BadRequest("Name: tokens do not have names; use Description")
    policies, roles = links
    return Token(
        accessor,
        secret_hash,
        description=body.description or "",
        policies=policies,
        roles=roles,
        service_identities=service_identities(body.service_identities),
        node_identities=body.node_identities or (),
        local=local,
        templated_policies=templated_policies_from(body.templated_policies),
    )


def _require_unchanged(body: TokenBody, old: Token) -> None:
    """Reject changes to a token's immutable fields. Raises BadRequest."""
    if body.local is not None and body.local != old.local:
        raise BadRequest(f"Cannot toggle local mode of {old.accessor_id}")
    if body.auth_method not in ("", old.auth_method):
        raise BadRequest(f"Cannot change AuthMethod of {old.accessor_id}")
    provided = body.expiration_time or ""
    if body.expiration_ttl or not (provided.startswith("0001-") or not provided or _same_time(provided, old)):
        raise BadRequest(f"Cannot change expiration time of {old.accessor_id}")


def _same_time(provided: str, old: Token) -> bool:
    try:
        requested = datetime.datetime.fromisoformat(provided)
        return bool(old.expiration_time) and requested == datetime.datetime.fromisoformat(old.expiration_time)
    except ValueError:
        return False


def _expiration(body: TokenBody) -> str:
    """Return a token's expiration time in RFC 3339, or an empty string. Raises BadRequest."""
    if body.expiration_time and body.expiration_ttl:
        raise BadRequest("Token Expiration TTL and Expiration Time cannot both be set")
    now = utc_now()
    if body.expiration_ttl:
        try:
            ttl_s = input_duration_s(body.expiration_ttl)
        except ValueError as error:
            raise BadRequest(f"ExpirationTTL: {error}") from None
    elif body.expiration_time and not body.expiration_time.startswith("0001-"):
        try:
            ttl_s = (datetime.datetime.fromisoformat(body.expiration_time) - now).total_seconds()
        except ValueError, TypeError:
            raise BadRequest("ExpirationTime must be an RFC 3339 time, such as 2030-01-01T00:00:00Z") from None
    else:
        return ""
    if not TTL_MIN_S <= ttl_s <= TTL_MAX_S:
        raise BadRequest(
            "a token's expiration (ExpirationTTL, ExpirationTime) must be between 1m and a year from now"
        )
    return format_time(now + datetime.timedelta(seconds=ttl_s), "auto")


@routes.add("GET", "/v1/acl/token/self", access=OPEN_UNFILTERED, response=TokenRow)
async def own(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The request's own token."""
    assert ctx.access is not None
    secret = request_token(request)
    principal = await ctx.access.principal(secret)
    accessor_id = principal.accessor_id
    if not accessor_id:  # this host's acl_token_file secret, which is valid regardless of cluster state
        params = {"secret_hash": ctx.access.hash_for(secret), "datacenter": ctx.datacenter}
        result = await ctx.backend.query("acl.resolve", params)
        if result.raw is None:
            raise NotFound(
                "this secret is valid only on this host, through its acl_token_file; the cluster has no such token"
            )
        accessor_id = result.decode(Grants).accessor_id
    return await _read_token(ctx, request, accessor_id, secret)


@routes.add("PUT", "/v1/acl/token/{id}/clone", body=TokenBody, response=TokenRow)
async def clone(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Create a token with another token's permissions; a description may be given."""
    old = await _token(ctx, id_from_path(request, "token"))
    if old.accessor_id == ANONYMOUS_ID:
        raise BadRequest("Cannot clone the anonymous token")
    if old.auth_method:
        raise BadRequest("Cannot clone a token created from an auth method: log in again")
    body = await body_as(ctx, request, TokenBody, optional=True)
    if body.name:
        raise BadRequest("Name: tokens do not have names; use Description")
    secret = str(uuid.uuid4())
    row = msgspec.structs.replace(
        old,
        accessor_id=_new_accessor(request, local=old.local),
        secret_hash=hash_secret(secret),
        sealed_secret=b"",
        description=body.description or old.description,
        create_time="",
        create_index=0,
        modify_index=0,
    )
    return await _create(ctx, request, row, secret)


@routes.add("GET", "/v1/acl/token/{id}", response=TokenRow)
async def get(ctx: Context, request: web.Request) -> web.StreamResponse:
    """A token by its accessor id; ``?expanded`` shows its policies and roles in full."""
    return await _read_token(ctx, request, id_from_path(request, "token"))


@routes.add("PUT", "/v1/acl/token/{id}", body=TokenBody, response=TokenRow)
async def update(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Replace a token's permissions. Its secret and expiration time do not change."""
    body = await body_as(ctx, request, TokenBody)
    old = await _token(ctx, id_from_path(request, "token"))
    accessor = old.accessor_id
    if body.accessor_id and body.accessor_id.lower() != accessor.lower():
        raise BadRequest("Token Accessor ID in URL and payload do not match")
    secret = "" if body.secret_id in (HIDDEN, "anonymous") else body.secret_id
    if secret and hash_secret(secret) != old.secret_hash:
        raise BadRequest("Changing a token's SecretID is not permitted")
    _require_unchanged(body, old)
    row = _row(body, await resolved_links(ctx, body), accessor, old.secret_hash, local=old.local)
    immutable = {
        "expiration_time": old.expiration_time,
        "create_time": old.create_time,
        "auth_method": old.auth_method,
        "pod": old.pod,
        "document": old.document if old.auth_method else {},
    }
    row = msgspec.structs.replace(row, **immutable)
    is_stored = accessor != ANONYMOUS_ID or old.create_index > 1
    # If the request includes the secret of a token written by an older version, it is stored encrypted and can be
    # shown in later reads.
    command = c.UpsertToken(row, cas_index=old.modify_index if is_stored else 0)
    await replace(ctx, request, f"Token {accessor}", command, secret)
    return await respond_with_token(ctx, request, accessor)


@routes.add("DELETE", "/v1/acl/token/{id}", response=bool)
async def delete(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Delete a token, on all nodes at once."""
    id = id_from_path(request, "token")
    result = await ctx.backend.query("acl.token", {"accessor_id": id})
    if result.raw is not None:
        existing = result.decode(Token)
        id = existing.accessor_id
        assert ctx.access is not None
        if existing.secret_hash and existing.secret_hash == ctx.access.hash_for(request_token(request)):
            warn("this request deletes its own token: further requests with it will be denied")
    if not await write(ctx, request, c.DeleteToken(id)):
        raise NotFound("Cannot find token to delete")
    return json_response(True)


@routes.add("GET PUT POST DELETE", "/v1/acl/{path:.*}", access=OPEN, response=Never)
async def unsupported(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Reject an unsupported ACL endpoint or method."""
    path = request.match_info["path"]
    if path in POST_ONLY or path.startswith("templated-policy/preview/"):
        raise HttpError(405, f"method {request.method} not allowed", {"Allow": "POST"})
    raise NotSupported(
        f"/v1/acl/{path[:80]}",
        "the supported endpoints are bootstrap, login, logout, token, policy, role, auth-method, binding-rule "
        "and templated-policy",
    )
