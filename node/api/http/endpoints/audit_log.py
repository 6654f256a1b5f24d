"""``/v1/operator/audit-log``: lists and verifies the audit log (Lictor extensions)."""

from datetime import datetime

from aiohttp import web

from node.api.http.requests.context import Context, Routes, by_path
from node.api.http.requests.errors import BadRequest
from node.api.http.responses.respond import json_response
from node.backend.acl.permissions import Permission
from node.backend.protocol import audit_log_rpcs as rpcs
from node.backend.protocol.declarations import call_operator
from raftstate.acl import READ

_PERMISSIONS = (Permission("operator", READ), Permission("acl", READ))
routes = Routes("audit log", read=by_path(lambda ctx, request: _PERMISSIONS, unfiltered=True))


@routes.add("GET", "/v1/operator/audit-log", response=rpcs.Listing)
async def list_records(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The newest records of all servers' audit logs.

    Filters: ``object``, ``prefix``, ``actor``, ``type``, ``outcome``, ``since``, ``until``, ``limit``.
    """
    query = request.query
    for name, allowed in (("type", rpcs.TYPES), ("outcome", rpcs.OUTCOMES)):
        if query.get(name, "") not in ("", *allowed):
            raise BadRequest(f"{name} must be one of {', '.join(allowed)}")
    rpc = rpcs.ListAuditLog(
        limit_parameter(request, 100, rpcs.RECORDS_MAX),
        time_parameter(request, "since"),
        time_parameter(request, "until"),
        tuple(filter(None, query.getall("object", ()))),
        prefix=query.get("prefix", ""),
        actor=query.get("actor", ""),
        type=query.get("type", ""),
        outcome=query.get("outcome", ""),
    )
    return json_response(await call_operator(ctx.unfiltered, rpc))


def limit_parameter(request: web.Request, default: int, maximum: int) -> int:
    """Return ``?limit``. Raises BadRequest."""
    limit = request.query.get("limit", str(default))
    if not (limit.isascii() and limit.isdigit() and len(limit) < 9 and 0 < int(limit) <= maximum):
        raise BadRequest(f"limit must be a number from 1 to {maximum}")
    return int(limit)


def time_parameter(request: web.Request, name: str) -> float:
    """Return a time in seconds since the epoch; 0 if it is not given. Raises BadRequest."""
    if not (text := request.query.get(name)):
        return 0.0
    try:
        if (moment := datetime.fromisoformat(text)).tzinfo is not None:
            return max(moment.timestamp(), 1.0)
    except ValueError:
        pass
    raise BadRequest(f"{name} must be a time in RFC 3339 format, such as 2026-01-31T09:00:00Z")


@routes.add("GET", "/v1/operator/audit-log/verify", response=rpcs.Verification)
async def verify(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Check the hash chains of all servers' audit logs, and compare their writes."""
    return json_response(await call_operator(ctx.unfiltered, rpcs.VerifyAuditLog()))
