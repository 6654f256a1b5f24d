"""A leader makes no irreversible decision by a clock that the other servers contradict."""

from __future__ import annotations

import datetime
import time
from contextlib import nullcontext
from types import SimpleNamespace
from typing import Any, cast

import pytest

from node.backend.protocol.wire import encode
from node.errors import Refused, Unreachable
from node.security.tls.certificates import generate_ca
from node.server.membership.clock_check import require_agreed_clock
from raftstate.clock import utc_now

DOWN, OLD_RELEASE = None, True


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
    async def get(server: str, address: str) -> Any:
        if (offset_s := offsets_s[int(server)]) is DOWN:
            raise Unreachable("down")

        async def call(*_: Any) -> bytes:
            return encode(True if offset_s is OLD_RELEASE else time.time() + offset_s)

        return SimpleNamespace(call=call)

    members = [SimpleNamespace(id=str(name), address="") for name in ("leader", *range(len(offsets_s)))]
    replica = SimpleNamespace(id="leader", members=lambda: members)
    with nullcontext() if is_agreed else pytest.raises(Refused, match="the clock of leader differs from that of 0"):
        await require_agreed_clock(cast(Any, replica), cast(Any, SimpleNamespace(get=get)))


def test_a_ca_from_a_clock_in_the_wrong_time_zone_is_valid() -> None:
    certificate, _ = generate_ca(utc_now() + datetime.timedelta(hours=14))
    assert certificate.not_valid_before_utc < utc_now()
