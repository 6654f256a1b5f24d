"""The outermost middleware: blocks forged browser requests, and converts errors to plain-text responses."""

from __future__ import annotations

import logging
import re
import time
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any, cast

import msgspec
from aiohttp import web
from multidict import CIMultiDict

from node.api.http.reads.peer_reads import check_peer_request
from node.api.http.requests.body import Body, Parked
from node.api.http.requests.context import CONTEXT, DENIAL, FAILURE_REASON, REQUEST_BODY, Context
from node.api.http.requests.cross_site import cross_site_error
from node.api.http.requests.errors import UNKNOWN_PATH, HttpError, OtherDatacenter
from node.api.http.requests.options import check_scope
from node.api.http.requests.redaction import without_private_keys
from node.api.http.requests.request_log import Exchange, loggable_path, logs_every_request, sanitized
from node.api.http.responses.respond import empty
from node.api.http.server.denied_objects import denied_objects
from node.api.http.server.request_metrics import count_response, path_of
from node.api.http.server.response_formats import apply_format
from node.api.http.writes.writing import REQUEST_ID_HEADER
from node.backend.acl.tokens import bearer_token
from node.backend.protocol.audit_log_rpcs import OBJECT_CHARS_MAX
from node.backend.protocol.callers import API, ActingFor, Caller
from node.config.definitions.services_and_checks import BadDefinition
from node.errors import Busy, NodeError, NoLeader, TimedOut, UnknownOutcome
from node.tasks import LOADING
from proxy.logs.formats import escape_unprintable
from raftstate.model.reason_codes import INTERNAL, OUTCOME_HEADER, REASON_HEADER, code_for_status
from raftstate.model.values.filter import load_parser
from raftstate.model.values.input_warnings import WARNING_HEADER, WarningsTo

log = logging.getLogger("lictor.http")

Next = Callable[[web.Request], Awaitable[web.StreamResponse]]
_parser_loaded = False
_LONG_NUMBER = re.compile(rb"\d{19}")
_CONTROLS = re.compile(r"[\x00-\x1f\x7f]")
METHODS = ("GET", "PUT", "POST", "DELETE")
"""In the order of Consul's ``Allow`` header."""
WARNINGS_MAX = 8
WARNING_CHARS_MAX = 400
"""Per response. Proxies commonly limit response headers to 4 KiB."""
NO_LEADER_TEXT = "No cluster leader"
"""Consul's clients recognize this beginning."""


def plain_text(status: int, text: str, headers: dict[str, str] | None = None, *, reason: str = "") -> web.Response:
    """Return a plain-text error response with its reason code, without any private key that the text quotes."""
    fields = CIMultiDict({**(headers or {}), REASON_HEADER: reason or code_for_status(status)})
    text = without_private_keys(text)
    return web.Response(text=text, status=status, headers=fields, content_type="text/plain", charset="utf-8")


@web.middleware
async def guard(request: web.Request, handler: Next) -> web.StreamResponse:
    """Reject requests that a web page may have forged, turn exceptions into responses, and count and log them."""
    started_at = time.monotonic()
    warnings: list[str] = []
    ctx = request.app[CONTEXT]
    caller = _caller_of(ctx, request)
    with WarningsTo(partial(_collect, warnings)), ActingFor(caller):
        try:
            response = await apply_format(request, await _handle(ctx, request, handler))
        except (Parked, ConnectionError, TimeoutError):
            raise
        except Exception as error:  # noqa: BLE001 - every error gets a response
            response = _error_response(request, error)
    count_response(request, response, started_at)
    if warnings and not response.prepared:
        for warning in warnings:
            response.headers.add(WARNING_HEADER, _header_value(warning))
    if warnings or response.status >= 400 or logs_every_request():
        _log(request, response, warnings, caller)
    return response


def _caller_of(ctx: Context, request: web.Request) -> Caller:
    token = ""
    if ctx.access is not None:
        token = ctx.access.secret_for(bearer_token(request.headers, request.query.get("token", "")))
        token = token if token.isascii() else token.encode(errors="replace").decode()  # a header may be any bytes
    return Caller(API, ctx.agent.options.node, request.remote or "local", token)


def _collect(warnings: list[str], warning: str) -> None:
    if len(warnings) < WARNINGS_MAX and (warning := without_private_keys(warning)) not in warnings:
        warnings.append(warning)


def _header_value(text: str) -> str:
    return escape_unprintable(text).encode("ascii", "backslashreplace").decode()[:WARNING_CHARS_MAX]


def _log(request: web.Request, response: web.StreamResponse, warnings: list[str], caller: Caller) -> None:
    route = path_of(request.match_info)
    peer = request.remote or "local"
    body = request.get(REQUEST_BODY, b"")
    exchange = Exchange(request.method, request.path, route, peer, response.status, body)
    is_text = exchange.failed and isinstance(response, web.Response) and response.content_type == "text/plain"
    reason = cast(web.Response, response).text if is_text else request.get(FAILURE_REASON)
    request.app[CONTEXT].request_log.record(exchange, reason or "", warnings)
    denial = (reason or "") if response.status == 403 else request.get(DENIAL)
    if denial is not None and (refusals := request.app[CONTEXT].options.refusals) is not None:
        action = f"{request.method} {loggable_path(exchange)}"
        code = response.headers.get(REASON_HEADER, "")
        refusals.add(
            caller, action, sanitized(request.path, denial), code, partial(_objects, request, route, caller.node)
        )


def _objects(request: web.Request, route: str, node: str) -> Iterator[str]:
    """Yield the objects of a denied request. It does not wait for a body that is still being sent."""
    content: Any = request.content
    body = request.get(REQUEST_BODY, b"")
    if isinstance(content, Body):
        body = body or content.read_all()
    elif not body and content.is_eof() and content.exception() is None:
        body = content.read_nowait()
    for id in denied_objects(route, {"node": node, **request.match_info}, request.query, body):
        yield escape_unprintable(id[:OBJECT_CHARS_MAX])


def _error_response(request: web.Request, error: Exception) -> web.Response:
    match error:
        case HttpError():
            return plain_text(error.status, error.text, error.headers, reason=error.reason)
        case web.HTTPMethodNotAllowed():
            methods = (method for method in METHODS if method in error.allowed_methods)
            allowed = {"Allow": ",".join(["OPTIONS", *methods])}
            if request.method == "OPTIONS":
                return empty(allowed)
            return plain_text(405, f"method {request.method} not allowed", allowed)
        case web.HTTPException():
            return plain_text(error.status, UNKNOWN_PATH if error.status == 404 else error.text or error.reason)
        case BadDefinition():
            return plain_text(400, str(error))
        case OverflowError() if _LONG_NUMBER.search(request.get(REQUEST_BODY, b"")):
            # A body may have integers beyond 64 bits, which fail wherever they are first encoded for a server.
            return plain_text(400, f"a number in the request is too large: {error}")
        case NodeError():
            return node_error(error)
    # Any other exception is a bug: the client gets a short text, the log the traceback.
    log.error("%s %s failed", request.method, without_private_keys(request.path), exc_info=error)
    if isinstance(error, msgspec.ValidationError):
        text = f"a query result has an unexpected type: {error}; please report this bug"
        return plain_text(500, text, reason=INTERNAL)
    return plain_text(500, "internal error: see the agent's log", reason=INTERNAL)


async def _handle(ctx: Context, request: web.Request, handler: Next) -> web.StreamResponse:
    """Check a request, and run it in the datacenter that ``?dc=``, its alias or the body names; else in this one."""
    # With ACLs, only requests without a token get this check, since a forged request cannot have one.
    if ctx.access is None and (
        rejection := cross_site_error(request.method, request.headers, ctx.options.allowed_hosts, tls=request.secure)
    ):
        return plain_text(403, rejection, reason="cross-site")
    if _CONTROLS.search(request.path):
        return plain_text(400, "the path contains a control character")
    datacenter = ""
    if query := request.query:
        check_scope(query)
        if "filter" in query:
            await _load_filter_parser()
        if query.get("peer"):
            check_peer_request(request, ctx.datacenter)
        datacenter = query.get("datacenter") or query.get("dc", "")
    migration = ctx.options.migration
    if migration is not None and not migration.is_off() and datacenter.lower() in ("", ctx.datacenter.lower()):
        forwarded = await migration.intercept(ctx, request)
        if forwarded is not None:
            return forwarded
    if not datacenter:
        try:
            return await handler(request)
        except OtherDatacenter as other:
            datacenter = other.datacenter
    if datacenter.lower() != ctx.datacenter.lower():
        assert ctx.other_datacenters is not None
        if (response := await ctx.other_datacenters(request, datacenter)) is not None:
            return response
    return await handler(request)


async def _load_filter_parser() -> None:
    """Build the parser once, in a thread, so that it does not delay Raft heartbeats."""
    global _parser_loaded
    if not _parser_loaded:
        await LOADING.run(load_parser)
        _parser_loaded = True


def node_error(error: NodeError) -> web.Response:
    """Return the response for a backend error."""
    status = error.http_status
    text = str(error)
    headers = {}
    if error.reason == UnknownOutcome.reason:
        text += f". A retry with the same {REQUEST_ID_HEADER} header is safe"
        status = 500
        headers = {OUTCOME_HEADER: "unknown"}
    elif isinstance(error, NoLeader):
        text = text if text.startswith(NO_LEADER_TEXT) else f"{NO_LEADER_TEXT}: {text}"
    elif isinstance(error, Busy):
        headers = {"Retry-After": "1"}
    elif isinstance(error, TimedOut):
        status = 500
    return plain_text(status, text, headers, reason=error.reason)
