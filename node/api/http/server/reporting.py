"""What is recorded about a request: its caller, its warnings, the metrics, the request log and the audit log."""

from collections.abc import Iterator
from functools import partial
from typing import Any, cast

from aiohttp import web

from node.api.http.requests.body import Body
from node.api.http.requests.context import DENIAL, FAILURE_REASON, REQUEST_BODY, Context
from node.api.http.requests.redaction import without_private_keys
from node.api.http.requests.request_log import Exchange, loggable_path, logs_every_request, sanitized
from node.api.http.server.denied_objects import denied_objects
from node.api.http.server.endpoint import Endpoint
from node.api.http.server.request_metrics import UNKNOWN, count_response
from node.backend.protocol.audit_log_rpcs import OBJECT_CHARS_MAX
from node.backend.protocol.callers import API, Caller
from proxy.logs.formats import escape_unprintable
from raftstate.model.reason_codes import REASON_HEADER
from raftstate.model.values.input_warnings import WARNING_HEADER

WARNINGS_MAX = 8
WARNING_CHARS_MAX = 400
"""Per response. Proxies commonly limit response headers to 4 KiB."""


def caller_of(ctx: Context, request: web.Request, secret: str) -> Caller:
    """Return on whose behalf a request's writes are made."""
    token = ""
    if ctx.access is not None:
        token = ctx.access.secret_for(secret)
        token = token if token.isascii() else token.encode(errors="replace").decode()  # a header may be any bytes
    return Caller(API, ctx.agent.options.node, request.remote or "local", token)


def collect_warning(warnings: list[str], warning: str) -> None:
    """Add a warning about a request's input, unless there are enough."""
    if len(warnings) < WARNINGS_MAX and (warning := without_private_keys(warning)) not in warnings:
        warnings.append(warning)


def report(
    ctx: Context,
    endpoint: Endpoint | None,
    request: web.Request,
    response: web.StreamResponse,
    caller: Caller,
    warnings: list[str],
    started_at: float,
) -> None:
    """Count and log a request, and add its warnings to the response. ``started_at`` is monotonic."""
    route = UNKNOWN if endpoint is None else endpoint.path
    status = response.status
    count_response(request, route, status, started_at if isinstance(response, web.Response) else None)
    if warnings and not response.prepared:
        for warning in warnings:
            response.headers.add(WARNING_HEADER, _header_value(warning))
    if warnings or status >= 400 or logs_every_request():
        _log(ctx, route, request, response, caller, warnings)


def _header_value(text: str) -> str:
    return escape_unprintable(text).encode("ascii", "backslashreplace").decode()[:WARNING_CHARS_MAX]


def _log(
    ctx: Context, route: str, request: web.Request, response: web.StreamResponse, caller: Caller, warnings: list[str]
) -> None:
    peer = request.remote or "local"
    body = request.get(REQUEST_BODY, b"")
    exchange = Exchange(request.method, request.path, route, peer, response.status, body)
    is_text = exchange.failed and isinstance(response, web.Response) and response.content_type == "text/plain"
    reason = cast(web.Response, response).text if is_text else request.get(FAILURE_REASON)
    ctx.request_log.record(exchange, reason or "", warnings)
    denial = (reason or "") if response.status == 403 else request.get(DENIAL)
    if denial is not None and (refusals := ctx.options.refusals) is not None:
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
