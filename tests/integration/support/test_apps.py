"""The apps that tests put behind sidecars."""

import asyncio
import socket
from contextlib import suppress

import pytest

from tests.support.sidecars.agentless import App, echo


@pytest.mark.parametrize("iterations", range(7))
async def test_a_stop_closes_a_connection_at_any_stage_of_accepting_it(iterations: int) -> None:
    app = await App(echo).start()
    with socket.create_connection(("127.0.0.1", app.port), timeout=10) as connection:
        for _ in range(iterations):
            await asyncio.sleep(0)
        await app.stop()
        with suppress(ConnectionResetError):
            assert await asyncio.to_thread(connection.recv, 1) == b""
