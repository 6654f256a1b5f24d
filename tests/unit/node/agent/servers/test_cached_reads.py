"""Which reads an agent serves from its cache, while servers come and go and tokens differ."""

import asyncio

import pytest

from node.backend.acl.tokens import using_token
from node.backend.interface import ReadMode
from node.errors import Refused
from tests.support.api.server_link import Link
from tests.support.timing.virtual_time import in_virtual_time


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
