"""A rate limit shared by several gateways, in simulated time: a client's total rate across all of them."""

import random
from collections.abc import Callable, Sequence

import pytest

from node.server.traffic.limit_shares import LimitShares
from proxy.authz import Request
from proxy.limits.rate_limiter import RequestLimiter
from raftstate.model.proxy.request_limits import Demand, LimitShare, RequestLimit, RequestLimits, limit_ids

STEP_S = 0.02
EVERY_S = 0.5
"""How often a gateway reports."""
LATE_S = 0.5
"""How long a share is under way."""
Rates = Callable[[float], Sequence[float]]


def admitted(rates: Rates, seconds: int, limit: RequestLimit, client: str = "busy") -> list[int]:
    """Return how many requests were admitted by the end of each second. ``rates``: requests a second at each gateway,
    by the time."""
    entries = (RequestLimits("request-limits 'edge'", (limit,), shared=True),)
    gateways = [RequestLimiter(entries) for _ in rates(0.0)]
    shares, chance, now, count = LimitShares(), random.Random(1), 100.0, 0
    report_at = [now + chance.random() for _ in gateways]
    under_way: list[tuple[float, RequestLimiter, tuple[LimitShare, ...]]] = []
    found = []
    for step in range(round(seconds / STEP_S)):
        now = 100.0 + step * STEP_S
        for number, gateway in enumerate(gateways):
            expected = rates(now - 100.0)[number] * STEP_S
            for _ in range(int(expected) + (chance.random() < expected % 1)):
                count += gateway.check(Request("GET", "/"), "", now, client) is None
            if now >= report_at[number]:
                report_at[number] += EVERY_S
                shares.record(str(number), limit_ids(entries), gateway.demands(now), now)
                under_way.append((now + LATE_S, gateway, shares.of(str(number), limit_ids(entries), now)))
        while under_way and under_way[0][0] <= now:
            _, gateway, own = under_way.pop(0)
            gateway.share(own)
        if (step + 1) % round(1 / STEP_S) == 0:
            found.append(count)
    return found


@pytest.mark.parametrize(
    ("rates", "limit"),
    [
        ([34, 33, 33], RequestLimit(10, per="client")),
        ([100, 0, 0], RequestLimit(10, per="client")),
        ([80, 19, 1], RequestLimit(10, per="client")),
        ([34, 33, 33], RequestLimit(10, 50, per="client")),
        ([5, 5, 5], RequestLimit(10, per="client")),
        ([330, 330, 340], RequestLimit(100)),
    ],
)
def test_a_client_gets_its_limit_through_three_gateways(rates: list[float], limit: RequestLimit) -> None:
    found = admitted(lambda _: rates, 60, limit)
    assert (found[-1] - found[4]) / 55 == pytest.approx(limit.requests_per_second, rel=0.1), (
        "from the fifth second on"
    )
    assert found[-1] - found[4] < 55 * limit.requests_per_second, "what it got too much at first is made up"


def test_a_client_under_the_limit_never_waits() -> None:
    def moving(at: float) -> list[float]:
        return [8.0 if int(at / 3) % 3 == number else 0.0 for number in range(3)]

    limit = RequestLimit(10, 20, per="client")
    unlimited = admitted(moving, 30, RequestLimit(1e6, per="client"))
    assert admitted(moving, 30, limit) == unlimited


def test_a_client_that_moves_to_another_gateway_soon_gets_its_share_there() -> None:
    found = admitted(lambda at: [100, 0] if at < 20 else [0, 100], 40, RequestLimit(10, per="client"))
    assert (found[-1] - found[25]) / 14 == pytest.approx(10, rel=0.1)


def test_no_shares_are_assigned_for_a_single_location_or_an_unreached_limit() -> None:
    shares = LimitShares()
    shares.record("one", ("a 0",), [Demand("a 0", "", requested=9.0, admitted_s=2.0, burst_s=1.0)], 2.0)
    assert shares.of("one", ("a 0",), 2.0) == ()
    shares.record("two", ("a 0",), (), 2.0)
    (ours,), (theirs,) = shares.of("one", ("a 0",), 2.0), shares.of("two", ("a 0",), 2.0)
    assert ours.share > 0.9 > 0.1 > theirs.share > 0
    shares.record("one", ("a 0",), (), 3.0)
    assert shares.of("one", ("a 0",), 3.0) == ()
    shares.forget(60.0)
    assert (shares._limits, shares._proxies) == ({}, {})
