"""Configured limits apply while the cluster has adopted them, and end when it or the configuration withdraws them."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest

from node.backend.fairness.usage import Party
from node.backend.overload import limits as module
from node.backend.overload.limits import BURST_S, READ_RATE, RPC_RATE, WRITE_RATE, ConfiguredLimits
from node.config.settings import RequestLimits
from node.errors import Throttled
from tests.support.timing.virtual_time import in_virtual_time, loop_clock

PARTY = Party("n1", "t1", "kv.get")
ENFORCING = RequestLimits("enforcing", read_rate=1, write_rate=2, rpc_rate=1, rpc_max_burst=5)


def config(settings: RequestLimits, multiplier: int = 1) -> Any:
    return SimpleNamespace(request_limits=settings, raft=SimpleNamespace(multiplier=multiplier))


def admitted(limits: ConfiguredLimits, party: Party = PARTY) -> list[int]:
    """Return how many of 100 reads, writes and RPCs are admitted."""
    counts = dict.fromkeys((READ_RATE, WRITE_RATE, RPC_RATE), 0)
    for limit in list(counts) * 100:
        with suppress(Throttled):
            limits.admit(party, limit)
            counts[limit] += 1
    return list(counts.values())


@in_virtual_time
async def test_limits_come_and_go(monkeypatch: pytest.MonkeyPatch) -> None:
    limits = ConfiguredLimits(config(RequestLimits()), "s1", is_server=True)
    monkeypatch.setattr(module, "time", loop_clock())
    limits.configure(config(ENFORCING, multiplier=3))
    await asyncio.sleep(1)
    assert (admitted(limits), limits.raft_multiplier()) == ([BURST_S, 2 * BURST_S, 5], 3)
    await asyncio.sleep(3)
    assert admitted(limits) == [3, 6, 3]
    for query in ("SessionRenew", "session.info", "acl.resolve"):
        assert admitted(limits, PARTY._replace(query=query)) == [100] * 3
    assert limits.is_limiting
    limits.configure(config(RequestLimits()))
    assert (admitted(limits), limits.raft_multiplier(), limits.is_limiting) == ([100] * 3, 1, False)


@pytest.mark.parametrize(("mode", "is_server"), [("permissive", True), ("disabled", True), ("enforcing", False)])
@in_virtual_time
async def test_otherwise_only_the_rpc_rate_rejects(
    monkeypatch: pytest.MonkeyPatch, mode: str, is_server: bool
) -> None:
    monkeypatch.setattr(module, "time", loop_clock())
    limits = ConfiguredLimits(config(RequestLimits(mode, 1, 1, 1, 5)), "n1", is_server=is_server)
    assert admitted(limits) == [100, 100, 5]
