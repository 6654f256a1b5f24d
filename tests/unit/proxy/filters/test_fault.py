"""Fault injection: which requests are affected, and how."""

import asyncio
import random
import re
import time
from typing import Any

import h2.events
import pytest

from proxy.authz import Request
from proxy.filters.fault import FaultFilter
from raftstate.model.proxy.plan import Match
from raftstate.model.proxy.request_tests import Fault, RequestTests
from tests.support.http.filter import App, policy_of, rig
from tests.support.promises import eventually
from tests.unit.proxy.filters.stage import INGRESS, stage
from tests.unit.proxy.http.h2.support_inbound import setting

GET = b"GET /a HTTP/1.1\r\nHost: db\r\n\r\n"


def entries(*these: Fault, end: float = 1e12) -> tuple[RequestTests, ...]:
    return (RequestTests("request-tests 'db'", end, these),)


def faults(*these: Fault, end: float = 1e12) -> FaultFilter:
    return FaultFilter(entries(*these, end=end), random.Random(1).random, time.time)


def test_the_first_matching_fault_applies_to_a_share_of_the_selected_callers_requests() -> None:
    some = faults(Fault(10, status=500, callers=("web",)), Fault(100, status=503, match=Match(path_prefix="/v1")))
    met = [some.pick(Request("GET", "/"), "web") for _ in range(10_000)]
    assert 900 < sum(one is not None and one.fault.status == 500 for one in met) < 1100
    assert {one.fault.status for one in met if one is not None} == {500}
    other = some.pick(Request("GET", "/x/../v1/a"), "cart")
    assert other is not None
    assert other.fault.status == 503
    assert some.pick(Request("GET", "/"), "cart") is None
    assert faults(Fault(100, status=500), end=time.time() - 1).pick(Request("GET", "/"), "web") is None, "it is over"


@pytest.mark.parametrize(("path", "matches"), [("/j/s;a", True), ("/;a/j/s", True), ("/j/t;a", False)])
def test_a_match_ignores_path_parameters(path: str, matches: bool) -> None:
    exact = faults(Fault(100, status=503, match=Match(path_exact="/j/s")))
    assert (exact.pick(Request("GET", path), "web") is not None) is matches


async def test_http1_requests_are_aborted_or_delayed() -> None:
    async with rig(App()) as r:
        r.http.configure(tests=entries(Fault(100, status=503)))
        got = await r.exchange(GET * 2)
        assert re.findall(rb"HTTP/1.1 (\d+)", got) == [b"503", b"503"]
        assert b"a fault injected by request-tests 'db'" in got
        assert r.app.seen == []
        assert r.stats.requests == {("GET", 503, "fault"): 2}
        r.http.configure(tests=entries(Fault(100, 0.2)))
        began = time.monotonic()
        reader, writer = await r.connect()
        writer.write(b"POST /a HTTP/1.1\r\nHost: db\r\nContent-Length: 5\r\n\r\nhello" + GET)
        for _ in range(2):
            assert b" 200 " in await reader.readuntil(b"\r\n\r\nok")
        assert time.monotonic() - began >= 0.4
        assert [one.body for one in r.app.seen] == [b"hello", b""]
        writer.close()


async def test_a_delayed_request_is_dropped_if_its_client_leaves_or_loses_permission() -> None:
    async with rig(App()) as r:
        r.http.configure(tests=entries(Fault(100, 300.0)))
        _, gone = await r.connect()
        gone.write(GET)
        reader, denied = await r.connect()
        denied.write(GET)
        await eventually(lambda: sum(one._exchange is not None for one in r.http.connections) == 2)
        gone.transport.abort()
        r.policy = policy_of()
        r.http.recheck({("web", "web-1")})
        assert b" 403 " in await reader.readline()
        denied.close()
        assert r.app.seen == []


async def test_a_disconnected_client_is_released_before_its_delay_ends(monkeypatch: pytest.MonkeyPatch) -> None:
    loop, timers = asyncio.get_running_loop(), list[asyncio.TimerHandle]()
    later = loop.call_later

    def call_later(delay_s: float, *rest: Any) -> asyncio.TimerHandle:
        timer = later(delay_s, *rest)
        if delay_s == 300.0:
            timers.append(timer)
        return timer

    monkeypatch.setattr(loop, "call_later", call_later)
    async with rig(App()) as r:
        r.http.configure(tests=entries(Fault(100, 300.0)))
        _, gone = await r.connect()
        gone.write(GET)
        await eventually(lambda: len(timers) == 1)
        next(iter(r.http.connections)).terminate(ConnectionResetError())
        await eventually(timers[0].cancelled)
        gone.close()
    async with setting() as s:
        s.side.configure(tests=entries(Fault(100, 300.0)))
        stream = s.request()
        await s.step()
        assert not timers[1].cancelled()
        s.client.conn.reset_stream(stream)
        await s.step()
        assert timers[1].cancelled()


async def test_http2_and_grpc() -> None:
    async with setting() as s:
        s.side.configure(tests=entries(Fault(100, 0.5, 503)))
        plain, grpc = s.request(), s.request("/a", ("content-type", "application/grpc"))
        await s.step()
        assert s.client.of(h2.events.ResponseReceived) == []
        await eventually(lambda: len(s.client.of(h2.events.ResponseReceived)) == 2)
        answers = {one.stream_id: dict(one.headers) for one in s.client.of(h2.events.ResponseReceived)}
        assert (answers[plain][":status"], answers[grpc]["grpc-status"]) == ("503", "14")
        s.side.configure(tests=entries(Fault(100, 0.05)))
        s.request()
        async with asyncio.timeout(5):
            while not (s.apps and s.apps[0].of(h2.events.RequestReceived)):
                await s.step()


@pytest.mark.parametrize("version", ["http", "http2"])
async def test_ingress_clients_do_not_learn_the_name_of_the_entry(version) -> None:
    async with stage((INGRESS, version, version)) as s:
        await s.policy(tests=entries(Fault(100, status=500)))
        response = await s.request()
        assert (response.status, response.body) == (500, b'{"error": "an injected fault"}\n')
