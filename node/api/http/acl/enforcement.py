"""The steps of access control: whose request it is, whether it may run, and what its handler can read.

`node.api.http.server.pipeline` has their order. They raise HttpError or Refused (403).
"""

import asyncio
import logging
from collections.abc import Awaitable
from functools import partial
from typing import Any

import msgspec
from aiohttp import web
from multidict import istr

from node.api.http.acl.anonymous import mask_filtering
from node.api.http.acl.filtered_context import FilteredContext
from node.api.http.acl.host_operator import host_operator, is_host_operator
from node.api.http.requests.body import Body
from node.api.http.requests.context import OPEN, Context, Route
from node.api.http.requests.cross_site import reject_forged
from node.api.http.requests.errors import HttpError
from node.api.http.requests.permit import (
    COMMAND_AUTHORIZED,
    PERMISSIONS,
    PRINCIPAL,
    TOKEN_WATCHED,
    require_permissions,
)
from node.api.http.responses.respond import INDEX_HEADER
from node.backend.acl.access_control import AccessControl
from node.backend.acl.permissions import denial_message, first_missing
from node.backend.acl.reading import UNPRIVILEGED, Reader
from node.backend.acl.tokens import Principal, caller_token, is_anonymous
from node.errors import Refused
from raftstate.acl import DENY

log = logging.getLogger("lictor.acl")

DEFAULT_POLICY_HEADER = istr("X-Consul-Default-ACL-Policy")
_NO_ACCESS_RULE = "this endpoint declares no required permissions; please report this bug"


class Bearer(msgspec.Struct):
    """The token of a request."""

    control: AccessControl
    secret: str
    """Empty if the request has none, so that the agent's default token or the anonymous one applies."""
    reader: Reader
    may_wait: bool
    """Whether the request is a blocking query, during which the token may change."""


async def identify(ctx: Context, route: Route, request: web.Request, secret: str) -> Bearer | None:
    """Look up a request's token. Return None if ACLs are disabled, or if the endpoint is open to everyone."""
    control = ctx.access
    if control is None:
        return None
    if route.access is None:
        raise HttpError(403, f"Permission denied: {_NO_ACCESS_RULE}")
    if not secret:  # a web page cannot forge a request with a token
        reject_forged(ctx, request)
    caller_token.set(control.secret_for(secret))  # for this request's task: the servers check the token too
    if route.access.kind == OPEN.kind:
        return None
    resolve = partial(control.principal, secret)
    if is_host_operator(ctx, request, secret):
        resolve = partial(host_operator, control, secret, ctx.agent.options.node)
    may_wait = "index" in request.query or "hash" in request.query
    return Bearer(control, secret, Reader(await resolve(), resolve), may_wait)


def authorize(ctx: Context, route: Route, request: web.Request, bearer: Bearer | None) -> Context:
    """Check the route's permissions. Return the handler's context, which has only what the token may read."""
    if PRINCIPAL in request:  # it runs again, so nothing counts as checked
        for key in (PRINCIPAL, PERMISSIONS, COMMAND_AUTHORIZED):
            request.pop(key, None)
    if ctx.access is None:
        return ctx
    access = route.access
    assert access is not None, "`identify` has rejected the request"
    if bearer is None:
        return ctx if access.unfiltered else FilteredContext(ctx, UNPRIVILEGED)
    principal = bearer.reader.principal
    request[PRINCIPAL] = principal
    if access.permissions is not None:
        require_permissions(request, *access.permissions(ctx, request))
        request[COMMAND_AUTHORIZED] = access.kind == "path"
    if access.unfiltered or (principal.authorizer.allows_everything and not bearer.may_wait):
        return ctx
    return FilteredContext(ctx, bearer.reader)


async def authorize_again(bearer: Bearer, request: web.Request) -> None:
    """Check the token's current permissions, because a blocking query may have waited for minutes."""
    await bearer.reader.refresh()
    if missing := first_missing(bearer.reader.principal, request.get(PERMISSIONS, ())):
        raise Refused(denial_message(bearer.reader.principal, missing), http_status=403)


def annotate(bearer: Bearer, request: web.Request, response: web.StreamResponse) -> None:
    """Set the headers that describe ACLs, and tie a response that may be cached to the token's permissions."""
    control = bearer.control
    principal = bearer.reader.principal
    if is_anonymous(principal):
        mask_filtering(request, response, principal.authorizer)
    if INDEX_HEADER in (headers := response.headers):
        headers[DEFAULT_POLICY_HEADER] = "deny" if control.tokens.default == DENY else "allow"
    content: Any = request.content
    if isinstance(content, Body) and content.recorded_query is not None:
        secret_hash = control.hash_for(bearer.secret)
        # The principal that was authorized, not a later one: the response may predate a change of the token.
        content.still_authorized = partial(control.has_same_principal, request[PRINCIPAL], bearer.secret, secret_hash)


async def while_authorized(
    bearer: Bearer, request: web.Request, response: Awaitable[web.StreamResponse]
) -> web.StreamResponse:
    """Run a streaming handler, and close the connection when the token loses a permission that it needs."""
    control = bearer.control

    def still_authorized(principal: Principal) -> bool:
        return request[PRINCIPAL].operates_host or first_missing(principal, request.get(PERMISSIONS, ())) is None

    async def watch() -> None:
        reason = await control.tokens.until_revoked(control.hash_for(bearer.secret), still_authorized)
        if request.transport is not None and not request.get(TOKEN_WATCHED):
            log.info("%s %s was closed: its token %s", request.method, request.path, reason)
            request.transport.close()

    watcher = asyncio.get_running_loop().create_task(watch())
    try:
        return await response
    finally:
        watcher.cancel()
