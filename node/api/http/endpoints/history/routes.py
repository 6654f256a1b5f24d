"""The routes and their parameters. The handlers import the rest late, because most agents never need it."""

from __future__ import annotations

import msgspec
from aiohttp import web

from node.api.http.endpoints.audit_log import limit_parameter, time_parameter
from node.api.http.requests.context import COMMAND, FILTER, OPERATOR_WRITE, Context, Routes
from node.api.http.requests.errors import BadRequest
from node.api.http.responses.history import HistoryListing, UndoResult
from node.api.http.responses.respond import json_response
from node.backend.acl.tokens import caller_token
from node.backend.protocol import history_rpcs as rpcs
from node.backend.protocol.declarations import call_operator
from raftstate.entries import KINDS

OBJECTS_MAX = 64
_KINDS = (rpcs.KEY, rpcs.INTENTION, rpcs.POLICY, rpcs.ROLE, *sorted(rpcs.EVENT_KINDS), *KINDS)
_COMMON = ("dc", "datacenter", "token", "pretty")
routes = Routes("history", read=FILTER)


@routes.add("GET", "/v1/history", response=HistoryListing)
async def list_entries(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The newest changes that the token may read.

    Filters: ``object``, ``prefix``, ``service``, ``kind``, ``operation``, ``since``, ``until``, ``limit``.
    """
    from node.api.http.endpoints.history.rendering import render_listing

    _require_only(request, "object", "prefix", "service", "kind", "operation", "since", "until", "limit", "stale")
    query = rpcs.ListHistory(
        caller_token.get(),
        _selector(request),
        request.query.get("operation", ""),
        time_parameter(request, "since"),
        time_parameter(request, "until"),
        limit_parameter(request, 50, rpcs.ENTRIES_MAX),
        _switch(request, "stale"),
    )
    entries = msgspec.convert(await call_operator(ctx.unfiltered, query), rpcs.Entries)
    return json_response(await render_listing(ctx, request, entries))


@routes.add("GET", "/v1/history/undo/{index}", response=UndoResult)
async def plan(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The plan to undo a write, with the objects that prevent it. Nothing is written."""
    from node.api.http.endpoints.history.undo import Undo

    _require_only(request)
    return json_response(await Undo(ctx, request, _index(request)).plan())


@routes.add("PUT", "/v1/history/undo/{index}", access=COMMAND, response=UndoResult)
async def undo(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Undo a write. With ``?partial``, skip the objects that prevent it instead of responding with a 409."""
    from node.api.http.endpoints.history.undo import Undo

    _require_only(request, "partial")
    return json_response(await Undo(ctx, request, _index(request)).run(is_partial=_switch(request, "partial")))


@routes.add("PUT", "/v1/history/purge", access=OPERATOR_WRITE, response=rpcs.Purged)
async def purge(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Remove the old values of an ``object``, of those with a ``prefix``, or of ``all``, from every server."""
    _require_only(request, "object", "prefix", "all")
    selector = _selector(request)
    if bool(selector.objects) + bool(selector.prefix) + _switch(request, "all") != 1:
        raise BadRequest("specify exactly one of object, prefix and all")
    return json_response(await call_operator(ctx.unfiltered, rpcs.PurgeHistory(selector)))


def _require_only(request: web.Request, *names: str) -> None:
    if unknown := set(request.query) - {*names, *_COMMON}:
        raise BadRequest(f"unknown parameter {min(unknown)[:40]!r}; supported: {', '.join((*names, 'dc'))}")


def _switch(request: web.Request, name: str) -> bool:
    text = request.query.get(name, "false").lower()
    if text not in ("", "true", "1", "false", "0"):
        raise BadRequest(f"{name} must be true or false")
    return text in ("", "true", "1")


def _index(request: web.Request) -> int:
    text = request.match_info["index"]
    if not (text.isascii() and text.isdigit() and len(text) < 19):
        raise BadRequest("the index must be a number from the history, such as 812")
    return int(text)


def _selector(request: web.Request) -> rpcs.Selector:
    query = request.query
    objects = tuple(query.getall("object", ()))
    kinds = tuple(dict.fromkeys(query.getall("kind", ())))
    prefix = query.get("prefix", "")
    if len(objects) > OBJECTS_MAX:
        raise BadRequest(f"at most {OBJECTS_MAX} objects can be named: use a prefix")
    for id in (*objects, *kinds, *filter(None, [prefix])):
        kind, _, name = id.partition("/")
        if kind not in _KINDS or (id in objects and not name):
            raise BadRequest(
                f"{id[:80]!r} is not an object of the history: write KIND/NAME. For a key, put key/ before its name. "
                "Other examples: intention/web/api, service-router/api, policy/deploy, role/ops or service/api"
            )
    return rpcs.Selector(objects, prefix, query.get("service", ""), kinds)
