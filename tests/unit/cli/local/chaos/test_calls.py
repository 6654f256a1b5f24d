"""The HTTP calls of a chaos run."""

import asyncio
from contextlib import closing

import aiohttp
import pytest

from cli.local.chaos.calls import _get


async def test_a_dropped_connection_is_not_hidden_by_a_retry() -> None:
    requests = []

    async def drop(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            requests.append(await reader.readuntil(b"\r\n\r\n"))

    async with await asyncio.start_server(drop, "127.0.0.1", 0) as server:
        with pytest.raises(aiohttp.ClientError):
            await _get(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/", 500)
    assert len(requests) == 1
