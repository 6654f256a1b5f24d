"""The ACL middleware: resolves the request's token, checks its permissions, and filters what the handler can read."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable
from functools import partial
from typing import Any

from aiohttp import web
from multidict import istr

from node.api.http.acl.anonymous import mask_filtering
from node.api.http.acl.filtered_context import FilteredContext
from node.api.http.acl.host_operator import host_operator, is_host_operator
from node.api.http.requests.body import Body
from node.api.http.requests.context import OPEN, Access, Context, Handler, Route
from node.api.http.requests.cross_site import cross_site_error
from node.api.http.requests.errors import HttpError
from node.api.http.requests.permit import (
    COMMAND_AUTHORIZED,
    PERMISSIONS,
    PRINCIPAL,
    TOKEN_WATCHED,
    require_permissions,
)
from node.api.http.responses.respond import INDEX_HEADER
from node.backend.acl.permissions import denial_message, first_missing
from node.backend.acl.reading import UNPRIVILEGED, Reader
from node.backend.acl.token_versions import with_current_tokens
from node.backend.acl.tokens import AccessControl, Principal, bearer_token, caller_token, is_anonymous
from node.errors import Refused
from raftstate.acl import DENY

log = logging.getLogger("lictor.acl")

DEFAULT_POLICY_HEADER = istr("X-Consul-Default-ACL-Policy")
_NO_ACCESS_RULE = "this endpoint declares no required permissions; please report this bug"


def request_token(request: web.Request) -> str:
    """Return the token secret sent with a request, or an empty string."""
    return bearer_token(request.headers, request.query.get("token", ""))


async def enforce(
    route: Route, handler: Handler, ctx: Context, control: AccessControl, request: web.Request
) -> web.StreamResponse:
    """Run a route's handler with what the request's token may read. Raises HttpError and Refused (403)."""
    access = route.access
    if access is None:
        raise HttpError(403, f"Permission denied: {_NO_ACCESS_RULE}")
    secret = request_token(request)
    if not secret and (
        rejection := cross_site_error(request.method, request.headers, ctx.options.allowed_hosts, tls=request.secure)
    ):
        # Without a token the request could come from a web page.
        raise HttpError(403, rejection)
    caller_token.set(control.secret_for(secret))  # for this request's task: the servers check the token too
    if access.kind == OPEN.kind:
        return await handler(ctx if access.unfiltered else FilteredContext(ctx, UNPRIVILEGED), request)
    serve = partial(_serve, route, access, handler, ctx, control, request, secret)
    return await (serve() if route.streams else with_current_tokens(serve))  # a stream cannot start again


async def _serve(
    route: Route,
    access: Access,
    handler: Handler,
    ctx: Context,
    control: AccessControl,
    request: web.Request,
    secret: str,
) -> web.StreamResponse:
    resolve = partial(control.principal, secret)
    if is_host_operator(ctx, request, secret):
        resolve = partial(host_operator, control, secret, ctx.agent.options.node)
    principal = await resolve()
    if PRINCIPAL in request:  # it runs again, so nothing counts as checked
        request.pop(PERMISSIONS, None)
        request.pop(COMMAND_AUTHORIZED, None)
    request[PRINCIPAL] = principal
    if access.permissions is not None:
        require_permissions(request, *access.permissions(ctx, request))
        request[COMMAND_AUTHORIZED] = access.kind == "path"
    is_blocking = "index" in request.query or "hash" in request.query
    if not access.unfiltered and (is_blocking or not principal.authorizer.allows_everything):
        ctx = FilteredContext(ctx, Reader(principal, resolve))
    if route.streams and request.method != "PUT":  # a restore may replace its own token
        return await _run_while_authorized(control, secret, request, handler(ctx, request))
    response = await handler(ctx, request)
    if is_blocking:
        # A blocking query may have waited for minutes: check the token's current permissions.
        principal = await resolve()
        if missing := first_missing(principal, request.get(PERMISSIONS, ())):
            raise Refused(denial_message(principal, missing), http_status=403)
    if is_anonymous(principal):
        mask_filtering(request, response, principal.authorizer)
    if INDEX_HEADER in (headers := response.headers):
        headers[DEFAULT_POLICY_HEADER] = "deny" if control.tokens.default == DENY else "allow"
    content: Any = request.content
    if isinstance(content, Body) and content.recorded_query is not None:
        content.still_authorized = partial(control.has_same_principal, principal, secret, control.hash_for(secret))
    return response


async def _run_while_authorized(
    control: AccessControl, secret: str, request: web.Request, response: Awaitable[web.StreamResponse]
) -> web.StreamResponse:
    """Run a streaming handler, and close the connection when the token loses a permission that it needs."""

    def still_authorized(principal: Principal) -> bool:
        return request[PRINCIPAL].operates_host or first_missing(principal, request.get(PERMISSIONS, ())) is None

    async def watch() -> None:
        reason = await control.tokens.until_revoked(control.hash_for(secret), still_authorized)
        if request.transport is not None and not request.get(TOKEN_WATCHED):
            log.info("%s %s was closed: its token %s", request.method, request.path, reason)
            request.transport.close()

    watcher = asyncio.get_running_loop().create_task(watch())
    try:
        return await response
    finally:
        watcher.cancel()
