"""Clocks are judged by the servers' median, and a contradicted one makes no irreversible decision."""

import asyncio
import datetime
import time
from contextlib import nullcontext, suppress
from types import SimpleNamespace
from typing import Any

import pytest

from node.backend.protocol.wire import encode
from node.errors import Refused, Unreachable
from node.security.tls.certificates import generate_ca
from node.security.tls.node_warnings import HostClock
from node.server.membership.clock_check import INTERVAL_S, ServerClocks
from raftstate.clock import utc_now
from tests.support.timing.virtual_time import in_virtual_time

DOWN, OLD_RELEASE = None, True


def clocks_with(offsets_s: list[float | None]) -> ServerClocks:
    async def get(server: str, address: str) -> Any:
        if (offset_s := offsets_s[int(server)]) is DOWN:
            raise Unreachable("down")

        async def call(*_: Any) -> bytes:
            return encode(True if offset_s is OLD_RELEASE else time.time() + offset_s)

        return SimpleNamespace(call=call)

    members = [SimpleNamespace(id=str(name), address="") for name in ("leader", *range(len(offsets_s)))]
    return ServerClocks(SimpleNamespace(id="leader", current_members=lambda: members), SimpleNamespace(get=get))


@pytest.mark.parametrize(
    ("offsets_s", "is_agreed"),
    [
        ([], True),
        ([-7200.0, -7200.0], False),
        ([7200.0, 7200.0], False),
        ([7200.0, 1.0], True),
        ([-7200.0, DOWN], False),
        ([DOWN, OLD_RELEASE], True),
    ],
)
async def test_most_servers_must_agree(offsets_s: list[float | None], is_agreed: bool) -> None:
    with nullcontext() if is_agreed else pytest.raises(Refused, match="the clock of leader differs from that of 0"):
        await clocks_with(offsets_s).require_agreed_clock()


@pytest.mark.parametrize(
    ("offsets_s", "warning", "all_agree"),
    [
        ([], "", True),
        ([1.0, DOWN], "", True),
        ([DOWN, DOWN], "", False),
        ([7200.0, 1.0], "", False),
        ([7200.0, -7200.0], "", False),
        ([7200.0, 0.0, 0.0], "", False),
        ([-7200.0, -7200.0], "the clock of leader is 7200 s ahead", False),
        ([7200.0, 7200.0, 7200.0, 0.0], "the clock of leader is 7200 s behind", False),
        ([7200.0, DOWN], "the clock of leader differs from that of 0 by 7200 s, and no majority", False),
    ],
)
@in_virtual_time
async def test_a_server_is_judged_by_the_median(offsets_s: list[float | None], warning: str, all_agree: bool) -> None:
    clocks, own = clocks_with(offsets_s), HostClock("leader")
    with suppress(TimeoutError):
        await asyncio.wait_for(clocks.run(own), 2 * INTERVAL_S)
    assert own.warning.startswith(warning) if warning else not own.warning
    assert clocks.all_agree() == all_agree


async def test_agents_do_not_get_the_time_of_a_server_whose_clock_has_just_jumped(monkeypatch) -> None:
    clocks = clocks_with([0.0, 0.0])
    await clocks.measure()
    monkeypatch.setattr("node.server.membership.clock_check.time", SimpleNamespace(time=lambda: time.time() + 7200))
    assert abs(clocks.median_s() - time.time()) < 60


def test_a_ca_from_a_clock_in_the_wrong_time_zone_is_valid() -> None:
    certificate, _ = generate_ca(utc_now() + datetime.timedelta(hours=14))
    assert certificate.not_valid_before_utc < utc_now()
