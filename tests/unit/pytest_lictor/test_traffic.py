"""Traffic from asynchronous callers."""

import asyncio
from contextlib import closing, nullcontext
from types import SimpleNamespace

import pytest

from pytest_lictor import MeshError, Response, Traffic
from pytest_lictor.background import BackgroundLoop
from pytest_lictor.timeline import Timeline


@pytest.fixture
def faults():
    return SimpleNamespace(injected=0, any_in_effect=False)


@pytest.fixture
def traffic(faults):
    with closing(BackgroundLoop()) as loop:
        yield lambda function: Traffic(function, Timeline(), loop, 1000, concurrency=2, timeout_s=60, faults=faults)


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


def test_traffic_that_never_ran_has_tested_nothing(traffic):
    with pytest.raises(MeshError, match="made no call"):
        traffic(running_loop).check()


@pytest.mark.parametrize(
    ("function", "starts_under_fault", "injected", "is_error"),
    [(refuse, False, 1, True), (refuse, False, 0, False), (refuse, True, 1, False), (running_loop, False, 1, False)],
)
def test_faults_must_meet_calls_that_work(traffic, faults, function, starts_under_fault, injected, is_error):
    faults.any_in_effect = starts_under_fault
    with traffic(function) as calls:
        faults.injected += injected
    with pytest.raises(MeshError, match="not even before the faults: Conn") if is_error else nullcontext():
        calls.check()


async def test_async_with_uses_the_tests_loop(traffic):
    async with traffic(running_loop) as calls:
        await asyncio.to_thread(calls.wait_for, 3)
        with pytest.raises(MeshError, match="would block"):
            calls.wait_for(1)
    assert {call.result for call in calls.all} == {asyncio.get_running_loop()}
