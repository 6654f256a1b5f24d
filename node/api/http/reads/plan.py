"""Decides how a read is served, before anything is read."""

import math
from typing import Any

import msgspec
from aiohttp import web

from node.api.http.reads.sources import Source
from node.api.http.requests.body import Body, Parked, Watchable
from node.api.http.requests.options import ReadOptions
from node.backend.interface import ReadMode


class ReadPlan(msgspec.Struct, frozen=True):
    """What a request's options mean for its source."""

    mode: ReadMode
    wait_s: float
    """How long the query itself may wait for a change."""
    parks_on: Watchable | None
    """What the listener waits on in place of the handler, if the result is not newer than the request's index."""
    max_age_s: float
    """The leader is asked in place of a result that is older."""
    cache_status: str
    """The ``X-Cache`` header, unless the leader is asked. Empty without ``?cached``."""
    is_repeatable: bool
    """Whether the result depends only on this node's rows, so that the listener can read it without the handler."""
    woken_from: Parked | None = None
    """See `Body.woken_from`."""
    has_waited: bool = False
    """Whether the request was woken, or has timed out."""


def plan_read(source: Source, options: ReadOptions, request: web.Request) -> ReadPlan:
    """Return the plan of a request's query."""
    body: Any = request.content
    is_parkable = options.min_index > 0 and isinstance(body, Body) and request.method == "GET"
    watchable = source.watchable() if is_parkable else None
    wait_s = options.wait_s if watchable is None else 0.0
    parks_on = watchable if is_parkable and body.may_block else None
    max_stale_s = math.inf if options.max_stale_s is None else options.max_stale_s
    if options.cached and source.has_cache:
        max_age_s = min(max_stale_s, _cache_control_age_s(options))
        status = "HIT" if source.is_cached() else "MISS"
        return ReadPlan("stale", wait_s, parks_on, max_age_s, status, is_repeatable=False)
    is_repeatable = options.mode == "stale" and max_stale_s == math.inf and not source.is_remote
    woken_from = body.woken_from if is_parkable else None
    has_waited = is_parkable and (woken_from is not None or not body.may_block)
    return ReadPlan(options.mode, wait_s, parks_on, max_stale_s, "", is_repeatable, woken_from, has_waited)


def _cache_control_age_s(options: ReadOptions) -> float:
    if options.max_age_s is None:
        return math.inf
    return options.max_age_s or -math.inf  # with 0, not even a result of age 0 is used
