"""Traffic from asynchronous callers."""

from __future__ import annotations

import asyncio
from contextlib import closing

import pytest

from pytest_lictor import MeshError, Response, Traffic
from pytest_lictor.background import BackgroundLoop
from pytest_lictor.timeline import Timeline


@pytest.fixture
def traffic():
    with closing(BackgroundLoop()) as loop:
        yield lambda function: Traffic(function, Timeline(), loop, rate=1000, concurrency=2, timeout_s=60)


async def refuse():
    raise ConnectionRefusedError("closed")


async def respond(status):
    return Response(status, b"busy", None)


async def running_loop():
    return asyncio.get_running_loop()


@pytest.mark.parametrize(
    ("function", "error"),
    [(refuse, "ConnectionRefusedError: closed"), (lambda: respond(503), "HTTP 503 busy"), (running_loop, "")],
)
def test_an_awaitable_decides_the_outcome(traffic, function, error):
    with traffic(function) as calls:
        calls.wait_for(3)
    assert {call.error for call in calls.all} == {error}


async def test_async_with_uses_the_tests_loop(traffic):
    async with traffic(running_loop) as calls:
        await asyncio.to_thread(calls.wait_for, 3)
        with pytest.raises(MeshError, match="would block"):
            calls.wait_for(1)
    assert {call.result for call in calls.all} == {asyncio.get_running_loop()}
