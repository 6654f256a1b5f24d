"""Identical reads on an agent."""

import asyncio
from typing import Any

from node.agent.servers.shared_calls import SharedCalls
from tests.support.promises import eventually


class Server:
    def __init__(self) -> None:
        self.replies: list[asyncio.Future[bytes]] = []
        self.shared = SharedCalls()

    async def call(self, method: str, body: bytes, timeout_s: float) -> bytes:
        self.replies.append(asyncio.get_running_loop().create_future())
        return await self.replies[-1]

    def read(self: Any) -> asyncio.Task[bytes]:
        return asyncio.create_task(self.shared.query(self, b"request", 10))

    async def respond(self, number: int, reply: bytes) -> None:
        await eventually(lambda: len(self.replies) > number)
        self.replies[number].set_result(reply)


async def test_reads_share_only_a_call_that_was_sent_after_they_arrived() -> None:
    server = Server()
    reads = [server.read() for _ in range(10)]
    await server.respond(0, b"old")
    await server.respond(1, b"new")
    assert await asyncio.gather(*reads) == [b"old", *[b"new"] * 9]


async def test_a_sender_that_leaves_does_not_fail_the_others() -> None:
    server = Server()
    _, sender, other = (server.read() for _ in range(3))
    await server.respond(0, b"old")
    await eventually(lambda: len(server.replies) == 2)
    sender.cancel()
    await server.respond(2, b"new")
    assert await other == b"new"
