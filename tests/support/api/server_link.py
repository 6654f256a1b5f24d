"""An agent's link to its servers, which the test can cut."""

import asyncio
from types import SimpleNamespace
from typing import Any

import msgspec

from node.backend.interface import ReadMode
from node.backend.protocol.wire import QueryReply, QueryRequest, decode, encode
from node.errors import Refused, Unreachable
from node.tasks import wait_for_event
from raftstate.model.wire import to_msgpack
from tests.support.nodes.bare_parts import rpc_backend


class Link:
    """A link to a server on which every query has the same value."""

    known_leader = True
    level = 0
    leader = SimpleNamespace(connection_for_call=lambda: None)

    def __init__(self) -> None:
        self.backend = rpc_backend(self)
        self.server = "server-1"
        self.index = 1
        self.value = "old"
        self.valid_tokens = {"", "reader"}
        self.changed = asyncio.Event()
        self.reads: list[QueryRequest] = []

    def last_contact_ms(self) -> int:
        return 0 if self.server else 9000

    async def connection(self, timeout_s: float) -> Link:
        if not self.server:
            raise Unreachable
        return self

    async def call(self, method: str, body: bytes, timeout_s: float) -> bytes:
        request = decode(body, QueryRequest)
        if request.min_index:
            await wait_for_event(self.changed, request.wait_s)
        else:
            self.reads.append(request)
        if request.token not in self.valid_tokens:
            raise Refused("Permission denied", http_status=403)
        return encode(QueryReply(self.index, self.index, True, 0, msgspec.Raw(to_msgpack(self.value))))

    def write(self, value: str) -> None:
        """Change the value. The blocking queries have not noticed yet."""
        self.index += 1
        self.value = value

    async def notify(self) -> None:
        self.changed.set()
        self.changed = asyncio.Event()
        await asyncio.sleep(1)

    async def read(self, mode: ReadMode = "stale", key: str = "a") -> Any:
        return (await self.backend.query("kv.keys", {"prefix": key}, mode=mode)).raw

    async def fill_cache(self) -> None:
        for _ in range(2):
            await self.read()
        await asyncio.sleep(1)
        self.reads.clear()
        await self.read()
        assert self.reads == []
