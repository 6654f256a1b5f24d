"""Timers that share their wake-ups."""

import asyncio

from node.tasks import next_tick, stream_handler


def test_timers_that_start_at_different_times_fire_together() -> None:
    assert {next_tick(after, 3.0) for after in (30.0, 30.001, 31.5, 32.5)} == {33.0}


def test_a_timer_that_fires_early_does_not_fire_twice() -> None:
    assert next_tick(32.999, 3.0) == 36.0


async def test_a_cancelled_stream_handler_closes_its_connection_without_an_error(caplog) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        asyncio.current_task().cancel()
        await reader.read()

    async with await asyncio.start_server(stream_handler(serve), "127.0.0.1", 0) as server:
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname())
        assert await reader.read() == b""
        writer.close()
    assert [record for record in caplog.records if record.levelname == "ERROR"] == []
