"""A server that has stopped responding is skipped, and a slow one is not."""

import asyncio

import pytest

from node.errors import TimedOut, Unreachable
from node.server.backend.silent_servers import FORGET_AFTER_S, SILENT_AFTER_S, SilentServers
from tests.support.timing.virtual_time import in_virtual_time

SERVER = ("s2", "10.0.0.2:8300")


@pytest.mark.parametrize("round_trip_s", [0.001, 0.6, 1.9])
@in_virtual_time
async def test_a_slow_server_is_never_silent(round_trip_s: float) -> None:
    servers = SilentServers(lambda *_: asyncio.sleep(round_trip_s))
    for _ in range(100):
        assert not servers.is_silent(SERVER, 0.3)
        await asyncio.sleep(0.1)
    await servers.close()


@in_virtual_time
async def test_a_paused_server_is_skipped_until_the_moment_that_it_resumes() -> None:
    resumed = asyncio.Event()
    servers = SilentServers(lambda *_: resumed.wait())
    assert not servers.is_silent(SERVER, 0.7)
    await asyncio.sleep(SILENT_AFTER_S)
    assert servers.is_silent(SERVER, 0.7)
    assert not servers.is_silent(SERVER, 15.0), "a patient caller still tries"
    assert not servers.is_silent(("s2", "10.0.0.9:8300"), 0.7), "it has moved"
    resumed.set()
    await asyncio.sleep(0.001)
    assert not servers.is_silent(SERVER, 0.7)
    await servers.close()


@in_virtual_time
async def test_a_closed_port_is_not_silence_and_is_not_probed_for_long() -> None:
    attempts = []

    async def refuse(*server: str) -> None:
        attempts.append(server)
        raise Unreachable("connection refused")

    servers = SilentServers(refuse)
    servers.is_silent(SERVER, 1.0)
    await asyncio.sleep(10)
    assert attempts == [SERVER] * 2
    assert not servers.is_silent(SERVER, 1.0)
    await servers.close()


@in_virtual_time
async def test_silence_outlasts_the_probes_timeouts_until_nobody_asks() -> None:
    async def time_out(*server: str) -> None:
        await asyncio.sleep(1.0)
        raise TimedOut("no response")

    servers = SilentServers(time_out)
    servers.is_silent(SERVER, 1.0)
    await asyncio.sleep(FORGET_AFTER_S - 1)
    assert servers.is_silent(SERVER, 1.0)
    await asyncio.sleep(FORGET_AFTER_S + 2)
    assert not servers.is_silent(SERVER, 1.0)
    await servers.close()
