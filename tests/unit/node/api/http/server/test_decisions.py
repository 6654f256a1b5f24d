"""What is decided about a request before its handler runs, and how old a cached result may be."""

import asyncio
import contextvars
import math
from types import SimpleNamespace

import pytest

from node.api.http.acl import enforcement
from node.api.http.reads import reading
from node.api.http.reads.plan import plan_read
from node.api.http.requests.body import Body
from node.api.http.requests.context import COMMAND, OPEN, OPEN_UNFILTERED, HttpOptions, Route
from node.api.http.requests.options import ReadOptions
from node.api.http.server.endpoint import Endpoint
from node.backend.interface import QueryResult
from node.errors import Refused, Unreachable


def route(path="/v1/kv", access=COMMAND, **fields):
    return Route(("GET", "PUT"), path, None, "", "", "", access, **fields)


def source(**fields):
    defaults = {"watchable": lambda: "watches", "has_cache": True, "is_cached": lambda: True, "is_remote": False}
    return SimpleNamespace(**defaults | fields)


def test_an_endpoints_properties_follow_from_its_route_and_method():
    def properties(method, **fields):
        endpoint = Endpoint.of(route(**fields), method, "")
        names = ("is_read", "is_urgent", "may_run_again", "ends_with_token")
        return {name for name in names if getattr(endpoint, name)}

    assert properties("GET") == {"is_read", "may_run_again"}
    assert properties("PUT") == {"is_urgent", "may_run_again"}
    assert properties("PUT", path="/v1/txn") == {"may_run_again"}
    assert properties("GET", access=OPEN) == properties("GET", access=OPEN_UNFILTERED) == {"is_read"}
    assert properties("GET", streams=True) == {"is_urgent", "ends_with_token"}
    assert properties("PUT", streams=True) == {"is_urgent"}


async def test_either_kind_of_blocking_query_may_outlast_its_token(monkeypatch):
    monkeypatch.setattr(enforcement, "is_host_operator", lambda *_: False)
    ctx = SimpleNamespace(access=SimpleNamespace(secret_for=str, principal=lambda secret: asyncio.sleep(0)))
    for name, may_wait in (("index", True), ("hash", True), ("wait", False)):
        identified = enforcement.identify(ctx, route(), SimpleNamespace(query={name: "1"}), "secret")
        assert (await asyncio.create_task(identified, context=contextvars.Context())).may_wait == may_wait, name


def test_a_read_waits_either_in_its_query_or_in_the_listener():
    def waits(min_index=1, method="GET", may_block=True, **fields):
        request = SimpleNamespace(content=Body(b"", may_block=may_block), method=method)
        plan = plan_read(source(**fields), ReadOptions(min_index=min_index, wait_s=9.0), request)
        return plan.wait_s, plan.parks_on

    assert waits() == (0, "watches")
    assert waits(may_block=False) == (0, None)
    assert waits(min_index=0) == waits(method="POST") == waits(watchable=lambda: None) == (9, None)


def test_only_an_unlimited_local_stale_read_is_repeatable():
    def plan(is_remote=False, **options):
        request = SimpleNamespace(content=None, method="GET")
        plan = plan_read(source(is_remote=is_remote), ReadOptions(**options), request)
        return plan.mode, plan.max_age_s, plan.is_repeatable

    assert plan(mode="stale") == ("stale", math.inf, True)
    assert plan(mode="stale", is_remote=True) == plan(cached=True) == ("stale", math.inf, False)
    assert plan(mode="stale", max_stale_s=5) == plan(cached=True, max_age_s=5, max_stale_s=7) == ("stale", 5, False)
    assert plan(cached=True, max_age_s=0) == ("stale", -math.inf, False)
    assert plan() == ("default", math.inf, False)


async def test_a_cached_result_is_served_with_its_age_until_it_is_too_old(monkeypatch):
    async def read(cache_control, error=None):
        async def query(mode, min_index=0, wait_s=0.0):
            if mode == "default" and error:
                raise error
            return QueryResult(1, True, {"stale": 5000, "default": 0}[mode], [], mode, 1)

        monkeypatch.setattr(reading, "source_of", lambda *_, **__: source(query=query))
        request = SimpleNamespace(query={}, headers={}, content=None, method="GET")
        monkeypatch.setattr(reading, "read_options", lambda *_: ReadOptions(cached=True, **cache_control))
        headers = (await reading.read(SimpleNamespace(options=HttpOptions()), request, "catalog.services")).headers
        return headers["X-Cache"], headers["Age"]

    assert await read({"max_age_s": 5}) == ("HIT", "5")
    assert await read({"max_age_s": 4.999}) == ("MISS", "0")
    assert await read({"max_age_s": 1, "stale_if_error_s": 5}, Unreachable()) == ("HIT", "5")
    for allowed_s, error in ((None, Unreachable()), (4.999, Unreachable()), (5, Refused("denied", http_status=403))):
        with pytest.raises(type(error)):
            await read({"max_age_s": 1, "stale_if_error_s": allowed_s}, error)
