"""Writes in progress: pipelining, disconnects and shutdown."""

import asyncio
import socket
from pathlib import Path
from typing import Any

from node.backend.interface import Applied
from raftstate.state import commands as c
from tests.support.api.http_api import Node, serving
from tests.support.http.raw import RawClient
from tests.support.promises import eventually

HOST = b"Host: 127.0.0.1:8500\r\n"


def request(path: str, body: bytes) -> bytes:
    return f"PUT {path} HTTP/1.1\r\n".encode() + HOST + b"Content-Length: %d\r\n\r\n" % len(body) + body


def hold(node: Node) -> list[Any]:
    """Make writes of keys wait. The list has a function for each, which takes its outcome."""
    waiting: list[Any] = []
    apply = node.backend.apply

    async def held(command: Any, **options: Any) -> Any:
        if not isinstance(command, c.KVSet):
            return await apply(command, **options)
        outcome = asyncio.get_running_loop().create_future()
        waiting.append(outcome.set_result)
        return await outcome

    node.backend.apply = held
    return waiting


async def test_pipelined_writes_are_answered_in_order(tmp_path: Path) -> None:
    async with serving(tmp_path) as node, await RawClient.open(node.port) as client:
        waiting = hold(node)
        client.send(request("/v1/kv/a", b"1") + request("/v1/kv/b", b"2"))
        await eventually(lambda: waiting)
        assert len(waiting) == 1
        waiting.pop()(Applied(1, False))
        assert (await client.answer()).body == b"false"
        await eventually(lambda: waiting)
        waiting.pop()(Applied(2, True))
        assert (await client.answer()).body == b"true"


async def test_a_write_is_applied_although_its_client_disconnects(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        with socket.create_connection(("127.0.0.1", node.port)) as client:
            client.sendall(request("/v1/kv/a", b"1"))
        await eventually(lambda: c.KVSet("a", b"1") in node.backend.applied)


async def test_a_write_in_progress_is_answered_during_shutdown(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        waiting = hold(node)
        async with await RawClient.open(node.port) as client, await RawClient.open(node.port) as idle:
            client.send(request("/v1/kv/a", b"1"))
            await eventually(lambda: waiting)
            ending = asyncio.create_task(node.runner.listener.shutdown(5))
            assert await idle.ended() == b""
            waiting.pop()(Applied(1, True))
            answer = await client.answer()
            assert (answer.status, answer.body, answer.header("Connection")) == (200, b"true", "close")
            assert await client.ended() == b""
            await ending


async def test_shutdown_does_not_wait_long_for_a_write_without_an_outcome(tmp_path: Path) -> None:
    async with serving(tmp_path) as node, await RawClient.open(node.port) as client:
        waiting = hold(node)
        client.send(request("/v1/kv/a", b"1"))
        await eventually(lambda: waiting)
        await node.runner.listener.shutdown(0.05)
        assert await client.ended() == b""
