"""The routes and their parameters. The handlers import the rest late, because most agents never need it."""

import re

import msgspec
from aiohttp import web
from msgspec.structs import replace

from node.api.http.endpoints.audit_log import limit_parameter, time_parameter
from node.api.http.endpoints.kv import read_permissions
from node.api.http.endpoints.liveness import outage_of
from node.api.http.requests.context import COMMAND, FILTER, OPERATOR_WRITE, Access, Context, Routes
from node.api.http.requests.errors import BadRequest
from node.api.http.responses.history import DeletionForecast, HistoryListing, UndoResult
from node.api.http.responses.respond import filtered_by_acls, json_response
from node.backend.acl.commands import config_permission
from node.backend.acl.permissions import Permission
from node.backend.acl.tokens import caller_token
from node.backend.protocol import history_rpcs as rpcs
from node.backend.protocol.declarations import call_operator
from node.errors import NoLeader
from node.observability.liveness.roster import NO_SERVER
from raftstate.acl import READ
from raftstate.entries import KINDS
lazy from node.api.http.endpoints.history.deletion import forecast
lazy from node.api.http.endpoints.history.rendering import is_restricted, render_listing
lazy from node.api.http.endpoints.history.undo import Undo

OBJECTS_MAX = 64
SEARCH_CHARS_MAX = 500
_KEPT_KINDS = (rpcs.KEY, rpcs.INTENTION, rpcs.POLICY, rpcs.ROLE, rpcs.SERVICE, rpcs.QUERY, *KINDS)
_KINDS = (*_KEPT_KINDS, *rpcs.EVENT_KINDS, *rpcs.UNKEPT_KINDS)
_ANY_ENTRY = "config-entry"
_FILTERS = ("object", "prefix", "search", "service", "kind", "author", "operation", "since", "until", "before")
_WRITE = re.compile(r"([0-9]{1,18})(-[0-9a-f]{8})?")
_COMMON = ("dc", "datacenter", "token", "pretty")
routes = Routes("history", read=FILTER)


@routes.add("GET", "/v1/history", response=HistoryListing)
async def list_entries(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The newest changes that the token may read.

    Filters: ``object``, ``prefix``, ``search``, ``service``, ``kind``, ``author``, ``operation``, ``since``,
    ``until``, ``before``, ``limit``. ``?brief`` omits the values.
    """
    _require_only(request, *_FILTERS, "limit", "brief", "stale")
    query = rpcs.ListHistory(
        caller_token.get(),
        _selector(request),
        request.query.get("operation", ""),
        time_parameter(request, "since"),
        time_parameter(request, "until"),
        limit_parameter(request, 50, rpcs.ENTRIES_MAX),
        _switch(request, "stale"),
        _number(request, "before"),
        _text(request, "author"),
        _switch(request, "brief"),
    )
    outage = "" if query.stale else await outage_of(ctx)
    if outage not in ("", NO_SERVER):  # no election can help, and the search would wait for its whole timeout
        raise NoLeader(f"No cluster leader: {outage}", lost_quorum=True)
    entries = msgspec.convert(await call_operator(ctx.unfiltered, query), rpcs.Entries)
    listing = await render_listing(ctx, request, entries)
    return json_response(listing, headers=filtered_by_acls(is_restricted(request)))


def _deletion_permissions(ctx: Context, request: web.Request) -> tuple[Permission, ...]:
    """Those of reading the objects. Otherwise the header for filtered results would tell whether one exists."""
    prefix = request.query.get("prefix", "")
    kind, _, name = (prefix or request.query.get("object", "")).partition("/")
    if kind == rpcs.KEY:
        return read_permissions(ctx, name, is_list=bool(prefix))
    permission = config_permission(kind, name, READ) if kind in KINDS else None
    return () if permission is None else (permission,)


@routes.add("GET", "/v1/history/deletion", access=Access("filter", _deletion_permissions), response=DeletionForecast)
async def deletion(ctx: Context, request: web.Request) -> web.StreamResponse:
    """What an undo could not bring back after the deletion of an ``object``, or of the keys with a ``prefix``."""
    _require_only(request, "object", "prefix")
    selector = _plan_selector(request)
    if len(selector.objects) != 1 and not selector.prefix.startswith(f"{rpcs.KEY}/"):
        raise BadRequest("specify one object, or a prefix of keys such as key/app/")
    result, is_filtered = await forecast(ctx, selector)
    return json_response(result, headers=filtered_by_acls(is_filtered))


@routes.add("GET", "/v1/history/undo/{index}", response=UndoResult)
async def plan(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The plan to undo a write, by its ID or index. ``object`` or ``prefix`` selects a part of it."""
    _require_only(request, "object", "prefix")
    return await _respond(ctx, request, _undo_of(request))


@routes.add("PUT", "/v1/history/undo/{index}", access=COMMAND, response=UndoResult)
async def undo(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Undo a write. With ``?partial``, skip the objects that prevent it instead of responding with a 409."""
    _require_only(request, "object", "prefix", "partial", "reviewed")
    return await _respond(ctx, request, _undo_of(request))


@routes.add("GET", "/v1/history/restore", response=UndoResult)
async def plan_restore(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The plan to return an ``object`` or a ``prefix`` ``to`` a time, or to just after a write."""
    _require_only(request, "object", "prefix", "to")
    return await _respond(ctx, request, _restore_of(request))


@routes.add("PUT", "/v1/history/restore", access=COMMAND, response=UndoResult)
async def restore(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Return objects to a time. With ``?partial``, skip those that prevent it instead of responding with a 409."""
    _require_only(request, "object", "prefix", "to", "partial", "reviewed")
    return await _respond(ctx, request, _restore_of(request))


async def _respond(ctx: Context, request: web.Request, wanted: rpcs.PlanUndo) -> web.StreamResponse:
    work = Undo(ctx, request, replace(wanted, reviewed=_number(request, "reviewed")))
    if request.method == "PUT":
        result = await work.run(is_partial=_switch(request, "partial"))
    else:
        result = await work.plan()
    return json_response(result, headers=filtered_by_acls(result.restricted))


def _undo_of(request: web.Request) -> rpcs.PlanUndo:
    if (write := _write_of(request.match_info["index"])) is None:
        raise BadRequest("the write must be an ID or an index from the history, such as 812-5f3a9c1e or 812")
    return replace(write, selector=_plan_selector(request))


def _restore_of(request: web.Request) -> rpcs.PlanUndo:
    selector = _plan_selector(request)
    if not (selector.objects or selector.prefix) or not request.query.get("to"):
        raise BadRequest("specify object or prefix, and to: a time, or the ID of a write")
    write = _write_of(request.query["to"])
    if write is not None and not write.id:
        raise BadRequest("to must be a time, or the whole ID of a write, such as 812-5f3a9c1e")
    return replace(write or rpcs.PlanUndo(time=time_parameter(request, "to")), selector=selector, is_restore=True)


def _write_of(text: str) -> rpcs.PlanUndo | None:
    found = _WRITE.fullmatch(text.lower())
    return found and rpcs.PlanUndo(index=int(found[1]), id=found[0] if found[2] else "")


def _plan_selector(request: web.Request) -> rpcs.Selector:
    selector = _selector(request)
    if "prefix" in request.query and (selector.objects or not selector.prefix):
        raise BadRequest("specify either objects or a prefix that is not empty")
    for id in (*selector.objects, selector.prefix):
        if (kind := id.partition("/")[0]) in rpcs.EVENT_KINDS:
            raise BadRequest(f"a {kind} cannot be restored by itself; an instance returns with its node and checks")
    return selector


@routes.add("PUT", "/v1/history/purge", access=OPERATOR_WRITE, response=rpcs.Purged)
async def purge(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Remove the old values of an ``object``, of those with a ``prefix``, or of ``all``, from every server."""
    _require_only(request, "object", "prefix", "all")
    selector = _selector(request)
    if bool(selector.objects) + bool(selector.prefix) + _switch(request, "all") != 1:
        raise BadRequest("specify exactly one of object, prefix and all")
    return json_response(await call_operator(ctx.unfiltered, rpcs.PurgeHistory(selector)))


@routes.add("GET", "/v1/history/import", response=rpcs.ImportStart)
async def import_start(ctx: Context, request: web.Request) -> web.StreamResponse:
    """The index after which ``lictor import`` keeps this cluster's changes."""
    _require_only(request)
    return json_response(await call_operator(ctx.unfiltered, rpcs.GetImportStart()))


@routes.add("PUT", "/v1/history/import", access=OPERATOR_WRITE, response=rpcs.ImportStart)
async def mark_import_start(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Record that index before an import. With ``?overwrite``, also record that it overwrites all changes."""
    _require_only(request, "overwrite")
    return json_response(await call_operator(ctx.unfiltered, rpcs.MarkImportStart(_switch(request, "overwrite"))))


def _require_only(request: web.Request, *names: str) -> None:
    if unknown := set(request.query) - {*names, *_COMMON}:
        raise BadRequest(f"unknown parameter {min(unknown)[:40]!r}; supported: {', '.join((*names, 'dc'))}")


def _switch(request: web.Request, name: str) -> bool:
    text = request.query.get(name, "false").lower()
    if text not in ("", "true", "1", "false", "0"):
        raise BadRequest(f"{name} must be true or false")
    return text in ("", "true", "1")


def _number(request: web.Request, name: str) -> int:
    text = request.query.get(name) or "0"
    if not (text.isascii() and text.isdigit() and len(text) < 19):
        raise BadRequest(f"{name} must be an index from the history, such as 812")
    return int(text)


def _text(request: web.Request, name: str) -> str:
    text = request.query.get(name, "").strip().lower()
    if len(text) > SEARCH_CHARS_MAX:
        raise BadRequest(f"{name} must not be longer than {SEARCH_CHARS_MAX} characters")
    return text


def _selector(request: web.Request) -> rpcs.Selector:
    query = request.query
    objects = tuple(query.getall("object", ()))
    named = query.getall("kind", ())
    kinds = tuple(dict.fromkeys(kind for name in named for kind in (KINDS if name == _ANY_ENTRY else (name,))))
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
    return rpcs.Selector(objects, prefix, query.get("service", ""), kinds, search=_text(request, "search"))
