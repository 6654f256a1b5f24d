"""``/v1/event``: user events, visible to every agent.

Consul distributes events by gossip, which Lictor does not use. Each event is stored as a key under `EVENTS_PREFIX`,
which every agent can read. The last :data:`EVENTS_MAX` are kept. The key's flags hold the time of the event, in
milliseconds on the servers' clock. Agents up to 0.11.0 store 0 there.
"""

import asyncio
import base64
import time

import msgspec
from aiohttp import web

from node.api.http.reads.outages import deadline_of, read_until
from node.api.http.requests.context import FILTER, Context, Routes, requires_write
from node.api.http.requests.errors import BadRequest
from node.api.http.requests.options import path_part, read_options
from node.api.http.responses.respond import filtered_by_acls, json_response
from node.api.http.writes.ids import new_id
from node.api.http.writes.writing import read_body, write
from raftstate.entries.http_validation import regex_problem
from raftstate.model.rows.kv import EVENTS_PREFIX, KVEntry
from raftstate.model.values.event_index import index_of_events
from raftstate.model.values.regex import compile_regex
from raftstate.model.wire import Wire, from_fields_of
from raftstate.state import commands
from raftstate.state.request_ids import digest_of_request

routes = Routes("event", read=FILTER)

EVENTS_MAX = 256
PAYLOAD_MAX = 512
"""Consul's events must fit in a UDP packet. The same limit keeps them small here."""


class Event(Wire, frozen=True):
    """A user event. ``payload`` is base64, null when there is none."""

    id: str
    name: str
    payload: str | None = None
    node_filter: str = ""
    service_filter: str = ""
    tag_filter: str = ""
    version: int = 1
    l_time: int = msgspec.field(default=0, name="LTime")


class WatchedEvent(Event, frozen=True):
    """An event with what a watch needs to tell whether it is new."""

    age_seconds: float | None = None
    """None if its time is not stored."""
    is_for_other_nodes: bool = False
    """If so, its payload is omitted."""


@routes.add("PUT", "/v1/event/fire/{name:.*}", access=requires_write("event", "name"), body=bytes, response=Event)
async def fire(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Fire an event. ``?node=``, ``?service=`` and ``?tag=`` are regular expressions that select recipients."""
    name = path_part(request, "name", "name")
    query = request.query
    if query.get("tag") and not query.get("service"):
        raise BadRequest("Cannot provide tag filter without service filter")
    payload = await read_body(request, PAYLOAD_MAX)
    event = Event(
        id=new_id(request, "event"),
        name=name,
        payload=base64.b64encode(payload).decode() if payload else None,
        node_filter=_pattern(query.get("node", "")),
        service_filter=_pattern(query.get("service", "")),
        tag_filter=_pattern(query.get("tag", "")),
    )
    value = msgspec.json.encode(event)
    command = commands.KVSet(key=EVENTS_PREFIX + event.id, value=value, flags=round(_servers_time_s(ctx) * 1000))
    await write(ctx, request, command, digest=digest_of_request(value))
    existing = (await ctx.unfiltered.query("kv.list", {"prefix": EVENTS_PREFIX})).decode(list[KVEntry])
    oldest_first = sorted(existing, key=lambda entry: entry.create_index)
    for entry in oldest_first[: max(len(existing) - EVENTS_MAX, 0)]:
        await ctx.unfiltered.apply(commands.KVDelete(key=entry.key))
    return json_response(event)


def _servers_time_s(ctx: Context) -> float:
    """Return the time on the servers' clock, because the clocks of two agents may differ."""
    membership = ctx.agent.membership
    return time.time() if membership is None else membership.warnings.clock.servers_time_s()


def _pattern(text: str) -> str:
    if len(text) > 256:
        raise BadRequest("an event filter must be at most 256 characters long")
    if problem := regex_problem(text):
        raise BadRequest(f"Invalid filter {problem}")
    return text


def _matches(pattern: str, text: str) -> bool:
    return compile_regex(pattern).search(text) is not None


def targets_this_node(ctx: Context, event: Event) -> bool:
    """Whether an event is for this node."""
    if event.node_filter and not _matches(event.node_filter, ctx.agent.options.node):
        return False
    if not event.service_filter:
        return True
    return any(
        _matches(event.service_filter, service.row.service)
        and (not event.tag_filter or any(_matches(event.tag_filter, tag) for tag in service.row.tags))
        for service in ctx.local.services.values()
    )


def _for_watch(ctx: Context, event: Event, entry: KVEntry) -> WatchedEvent:
    is_for_others = not targets_this_node(ctx, event)
    return from_fields_of(
        WatchedEvent,
        event,
        payload=None if is_for_others else event.payload,
        age_seconds=_servers_time_s(ctx) - entry.flags / 1000 if entry.flags else None,
        is_for_other_nodes=is_for_others,
    )


@routes.add("GET", "/v1/event/list", response=list[Event])
async def list_all(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Recent events for this node, oldest first, filtered by ``?name=``. Supports blocking queries.

    ``?for-watch`` (a Lictor extension) adds ``AgeSeconds``, and the events that are marked ``IsForOtherNodes``.
    """
    options = read_options(request.query, request.headers, ctx.options.default_wait_s)
    name_filter = request.query.get("name", "")
    loop = asyncio.get_running_loop()
    deadline = deadline_of(options)
    while True:
        result = await read_until(deadline, ctx, lambda: ctx.unfiltered.query("kv.list", {"prefix": EVENTS_PREFIX}))
        events: list[Event] = []
        hidden = False
        for entry in sorted(result.decode(list[KVEntry]), key=lambda entry: entry.create_index):
            event = msgspec.json.decode(entry.value or b"{}", type=Event)
            event = msgspec.structs.replace(event, l_time=entry.create_index)
            if not ctx.may_read("event", event.name):
                hidden = True
            elif name_filter and event.name != name_filter:
                continue
            elif "for-watch" in request.query:
                events.append(_for_watch(ctx, event, entry))
            elif targets_this_node(ctx, event):
                events.append(event)
        index = index_of_events([event.id for event in events])
        remaining_s = deadline - loop.time()
        if index != options.min_index or remaining_s <= 0:
            break
        await ctx.backend.wait_for_change("kv.list", {"prefix": EVENTS_PREFIX}, result.index, remaining_s)
    return json_response(events, headers={"X-Consul-Index": str(index), **filtered_by_acls(hidden)})
