"""``/v1/session``: sessions, which hold locks until their node fails, a check fails or their TTL expires."""

import re
from typing import Any

import msgspec
from aiohttp import web

from node.api.http.reads.reading import read, rows_response
from node.api.http.requests.context import COMMAND, FILTER, Context, Routes
from node.api.http.requests.errors import BadRequest, HttpError, NotFound
from node.api.http.requests.options import path_part, subject_params
from node.api.http.responses.common import Created
from node.api.http.responses.respond import json_response
from node.api.http.writes.ids import new_id
from node.api.http.writes.writing import body_as, write
from raftstate.model.rows.kv import BEHAVIOR_DELETE, BEHAVIOR_RELEASE, DEFAULT_LOCK_DELAY_NS, ServiceCheck, Session
from raftstate.model.values.durations import input_duration_s, parse_duration_s
from raftstate.model.wire import Wire, from_fields_of
from raftstate.state import commands

routes = Routes("session", read=FILTER, write=COMMAND)

TTL_MAX_S = 86400.0
LOCK_DELAY_MAX_NS = 60_000_000_000
SERF = "serfHealth"
_ID = re.compile(r"[0-9a-fA-F-]{36}")
"""The IDs that Consul looks up. Anything else is an error."""


class SessionBody(Wire, frozen=True):
    """``PUT /v1/session/create``."""

    name: str = ""
    node: str = ""
    lock_delay: str | int | float | None = None
    behavior: str = BEHAVIOR_RELEASE
    ttl: str = ""
    checks: tuple[str, ...] | msgspec.UnsetType | None = msgspec.UNSET
    node_checks: tuple[str, ...] | msgspec.UnsetType | None = msgspec.UNSET
    service_checks: tuple[ServiceCheck, ...] = ()

    def all_node_checks(self) -> tuple[str, ...]:
        """Return the node checks from both fields, including ``serfHealth`` unless a field excludes it.

        As in Consul, null also excludes it.
        """
        if any(not provided for provided in (self.checks, self.node_checks) if provided is not msgspec.UNSET):
            return ()
        provided = (*(self.node_checks or ()), *(self.checks or ()))
        return tuple(dict.fromkeys(provided if self.node_checks is not msgspec.UNSET else (SERF, *provided)))


class SessionRow(Session, frozen=True, kw_only=True):
    """A session; the lock delay is in nanoseconds."""

    service_checks: tuple[ServiceCheck, ...] | None  # type: ignore[assignment]


def _lock_delay_ns(provided: str | int | float | None) -> int:
    """Return a delay within Consul's bounds."""
    if provided is None:
        return DEFAULT_LOCK_DELAY_NS
    try:
        return min(max(round(input_duration_s(provided) * 1e9), 0), LOCK_DELAY_MAX_NS)
    except (ValueError, OverflowError) as error:
        raise BadRequest(f"Request decode failed: LockDelay: {error}") from error


def _require_ttl(ttl: str, min_s: float) -> None:
    if not ttl:
        return
    try:
        seconds = parse_duration_s(ttl)
    except ValueError as error:
        raise BadRequest(f"Request decode failed: TTL: {error}") from None
    if seconds != 0 and not min_s <= seconds <= TTL_MAX_S:
        raise HttpError(500, f"Invalid Session TTL '{ttl[:40]}', must be between [{min_s:g}s=24h0m0s]")


def session_row(session: Session) -> SessionRow:
    """Return a session as Consul shows it."""
    return from_fields_of(SessionRow, session, service_checks=session.service_checks or None)


async def _sessions_response(
    ctx: Context, request: web.Request, query: str, params: dict[str, Any]
) -> web.StreamResponse:
    result = await read(ctx, request, query, params, rows=False)
    return await rows_response(ctx, request, result, Session, session_row)


@routes.add("PUT", "/v1/session/create", body=SessionBody, response=Created)
async def create(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Create a session. By default it belongs to this node and ends if the node fails."""
    body = await body_as(ctx, request, SessionBody, optional=True)
    if body.behavior not in ("", BEHAVIOR_RELEASE, BEHAVIOR_DELETE):
        raise BadRequest(f"Invalid Behavior {body.behavior[:40]!r}: use release or delete")
    _require_ttl(body.ttl, ctx.options.session_ttl_min_s)
    session = Session(
        id=new_id(request, "session"),
        node=body.node or ctx.agent.options.node,
        name=body.name,
        lock_delay=_lock_delay_ns(body.lock_delay),
        behavior=body.behavior or BEHAVIOR_RELEASE,
        ttl=body.ttl,
        node_checks=body.all_node_checks(),
        service_checks=body.service_checks,
    )
    if session.node == ctx.agent.options.node:
        await ctx.agent.sync.wait_for_takeover()
    return json_response({"ID": await write(ctx, request, commands.SessionCreate(session))})


def _id(request: web.Request) -> str:
    session_id = path_part(request, "id", "session")
    if not _ID.fullmatch(session_id):
        raise BadRequest(f"Invalid session ID {session_id[:80]!r}: it must be a UUID")
    return session_id


@routes.add("PUT", "/v1/session/destroy/{id:.*}", response=bool)
async def destroy(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Destroy a session."""
    await write(ctx, request, commands.SessionDestroy(id=_id(request)))
    return json_response(True)


@routes.add("PUT", "/v1/session/renew/{id:.*}", response=list[SessionRow])
async def renew(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Renew a session's TTL."""
    session_id = _id(request)
    session = await write(ctx, request, commands.SessionRenew(id=session_id))
    if session is None:
        raise NotFound(f"Session id '{session_id}' not found")
    return json_response([session_row(msgspec.convert(session, Session))])


@routes.add("GET", "/v1/session/info/{id:.*}", response=list[SessionRow])
async def info(ctx: Context, request: web.Request) -> web.StreamResponse:
    """A list containing the session, or an empty list if it does not exist."""
    return await _sessions_response(ctx, request, "session.info", {"id": path_part(request, "id", "session")})


@routes.add("GET", "/v1/session/list", response=list[SessionRow])
async def list_all(ctx: Context, request: web.Request) -> web.StreamResponse:
    """All sessions."""
    return await _sessions_response(ctx, request, "session.list", {})


@routes.add("GET", "/v1/session/node/{node:.*}", response=list[SessionRow])
async def list_node(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The sessions of a node."""
    return await _sessions_response(ctx, request, "session.node", subject_params(request, "node"))
