"""Which reads an agent serves from its cache, while servers come and go and tokens differ."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from node.agent.servers.backend import RpcBackend
from node.backend.acl.tokens import using_token
from node.backend.interface import ReadMode
from node.backend.protocol.wire import QueryReply, QueryRequest, decode, encode
from node.backend.rpc.simulated_partitions import FaultFilter
from node.errors import Refused, Unreachable
from node.tasks import wait_for_event
from raftstate.model.wire import to_msgpack
from tests.support.timing.virtual_time import in_virtual_time


class Link:
    """A link to a server on which every query has the same value."""

    known_leader = True
    level = 0
    leader = SimpleNamespace(connection_for_call=lambda: None)

    def __init__(self) -> None:
        self.backend = RpcBackend(self, node="client-1", faults=FaultFilter(enabled=False))
        self.server = "server-1"
        self.index = 1
        self.value = "old"
        self.valid_tokens = {"", "reader"}
        self.changed = asyncio.Event()
        self.reads: list[QueryRequest] = []

    def sends_tokens(self) -> bool:
        return True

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


@pytest.mark.parametrize("mode", ["default", "consistent"])
@in_virtual_time
async def test_only_stale_reads_use_the_cache(mode: ReadMode) -> None:
    link = Link()
    await link.fill_cache()
    link.write("new")
    assert [await link.read(), await link.read(mode)] == ["old", "new"]


@in_virtual_time
async def test_the_cache_is_never_older_than_another_read() -> None:
    link = Link()
    await link.fill_cache()
    link.write("new")
    await link.read("default", key="b")
    assert link.backend.query_now("kv.keys", {"prefix": "a"}) is None
    assert await link.read() == "new"
    assert link.reads[-1].seen_index == link.index


@in_virtual_time
async def test_a_cached_result_serves_neither_another_token_nor_a_revoked_one() -> None:
    link = Link()
    with using_token("reader"):
        await link.fill_cache()
    with using_token("stranger"), pytest.raises(Refused):
        await link.read()
    link.valid_tokens.remove("reader")
    await link.notify()
    with using_token("reader"), pytest.raises(Refused):
        await link.read()


@in_virtual_time
async def test_the_cache_bridges_an_outage_and_then_catches_up() -> None:
    link = Link()
    await link.fill_cache()
    link.server, link.known_leader = "", False
    await link.notify()
    link.write("new")
    result = await link.backend.query("kv.keys", {"prefix": "a"}, mode="stale")
    assert (result.raw, result.known_leader, result.last_contact_ms) == ("old", False, 9000)
    link.server, link.known_leader = "server-2", True
    await asyncio.sleep(1)
    await link.notify()
    result = await link.backend.query("kv.keys", {"prefix": "a"}, mode="stale")
    assert (result.raw, result.known_leader, result.last_contact_ms) == ("new", True, 0)
