"""The DNS response cache: hits and invalidation."""

import asyncio
from collections import Counter as Count
from pathlib import Path

import pytest
from dnslib import DNSRecord

from node.api.dns.response_cache import BYTES_MAX, IsCurrent, PendingEntry, ResponseCache, always_stale
from raftstate.metrics import Counter
from tests.support.api.dns import ask, resolving, settle, values
from tests.support.promises import PATIENCE_S


def message(number: int, answers: int, text: bytes = b"") -> bytes:
    return number.to_bytes(2, "big") + b"\x01\x00\x00\x01" + answers.to_bytes(2, "big") + b"\0\0\0\0" + text


def made(*dependencies: IsCurrent) -> PendingEntry:
    entry = PendingEntry()
    entry.dependencies += dependencies
    return entry


def test_a_cached_response_is_reused_with_the_new_id_while_still_valid() -> None:
    holds = [True]
    repeated, counter = ResponseCache(), Counter()
    assert repeated.find(message(1, 0)) is None
    repeated.store(message(1, 0), message(1, 1, b"one"), made(lambda: holds[0]), counter)
    assert repeated.find(message(7, 0)) == message(7, 1, b"one")
    assert counter.value == 1
    holds[0] = False
    assert repeated.find(message(8, 0)) is None


@pytest.mark.parametrize("entry", [made(), made(lambda: True, always_stale)])
def test_responses_computed_per_query_are_not_cached(entry: PendingEntry) -> None:
    repeated = ResponseCache()
    repeated.store(message(1, 0), message(1, 1), entry, Counter())
    assert repeated.find(message(1, 0)) is None


def test_the_response_cache_is_bounded() -> None:
    repeated, text = ResponseCache(), bytes(4000)
    for number in range(2 * BYTES_MAX // 4000):
        repeated.store(message(1, 0, b"%d" % number), message(1, 1, text), made(lambda: True), Counter())
    held = sum(repeated.find(message(1, 0, b"%d" % n)) is not None for n in range(2 * BYTES_MAX // 4000))
    assert 0 < held * 4000 <= BYTES_MAX


@pytest.mark.parametrize("kind", ["A", "SRV"])
async def test_multiple_records_are_reordered_each_time(kind: str, tmp_path: Path) -> None:
    async with resolving(tmp_path) as (node, dns):
        for number in range(1, 6):
            row = {"Node": f"h{number}", "Address": f"10.0.0.{number}", "Service": {"Service": "web", "Port": 80}}
            await node.put("/v1/catalog/register", row)
        await settle(node, dns, "web.service.consul", 5)
        replies = [await ask(dns, "web.service.consul", kind, edns=4096) for _ in range(200)]
        assert {len(reply.rr) for reply in replies} == {5}
        first = Count(str(reply.rr[0].rdata) for reply in replies)
        assert min(first.values()) > 15
        assert len(first) == 5
        few = [await ask(dns, "web.service.consul") for _ in range(100)]
        assert {len(reply.rr) for reply in few} == {3}
        assert len({str(record.rdata) for reply in few for record in reply.rr}) == 5


async def test_a_change_is_visible_immediately(tmp_path: Path) -> None:
    async with resolving(tmp_path) as (node, dns):
        await node.put("/v1/catalog/register", {"Node": "a", "Address": "10.0.0.1", "Service": {"Service": "web"}})
        await settle(node, dns, "web.service.consul", 1)
        for _ in range(3):
            assert values(await ask(dns, "web.service.consul")) == ["10.0.0.1"]
        await node.put("/v1/catalog/register", {"Node": "a", "Address": "10.0.0.9", "Service": {"Service": "web"}})
        async with asyncio.timeout(PATIENCE_S):
            while values(reply := await ask(dns, "web.service.consul")) != ["10.0.0.9"]:
                pass
        assert isinstance(reply, DNSRecord)
        await node.put("/v1/catalog/deregister", {"Node": "a"})
        await settle(node, dns, "web.service.consul", 0)
