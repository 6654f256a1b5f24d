"""Which instances lose calls, which get them, what the failure budget pays for, and what is reported."""

import pytest

from proxy.clusters.shares import Shares, Standing


def respond(shares, item, statuses, latency_s=0.05):
    for status in statuses:
        if status < 400:
            item.stats.record_latency(0.0, latency_s)
        shares.record_response(item, status, is_error=status >= 500, failed=status >= 500 or status == 429)


def pair(first_s, second_s, second_status=200):
    shares = Shares()
    group = [Standing(), Standing()]
    respond(shares, group[0], [200] * 20, first_s)
    respond(shares, group[1], [second_status] * 20, second_s)
    shares.update(group, [], 0.2)
    return shares, group


@pytest.mark.parametrize(("status", "latency_s"), [(302, 0.05), (404, 0.05), (429, 0.05), (200, 0.001)])
def test_an_instance_that_looks_wrong_sets_no_standard_and_receives_no_calls(status, latency_s):
    _, (working, wrong) = pair(0.5, latency_s, status)
    assert (working.share, wrong.share) == (1, 1)
    assert not wrong.is_typical


def test_a_quick_instance_is_trusted_if_the_other_was_as_quick():
    shares, (slow, quick) = pair(0.001, 0.001)
    for second in range(1, 1800):
        respond(shares, slow, [200] * 3, 0.5)
        respond(shares, quick, [200] * 3, 0.001)
        shares.update([slow, quick], [], second)
    assert slow.share < 0.01
    assert quick.is_typical


def test_a_first_call_that_fails_does_not_let_a_quick_instance_set_the_standard():
    shares = Shares()
    working = Standing()
    wrong = Standing()
    respond(shares, working, [500])
    respond(shares, wrong, [200] * 20, 0.001)
    shares.update([working, wrong], [], 0.2)
    respond(shares, working, [200] * 20)
    shares.update([working, wrong], [], 0.4)
    assert working.is_typical
    assert not wrong.is_typical


def connect(shares, item, count, duration_s=None):
    """Record TCP connections. Without a duration, they get no response."""
    for _ in range(count):
        shares.record_connection(item)
        item.stats.waiting_connections += 1
        if duration_s is not None:
            item.stats.record_first_bytes()
            item.stats.record_latency(0.0, duration_s)


def test_long_tcp_connections_do_not_count_against_their_instance():
    shares = Shares()
    group = [Standing(), Standing()]
    connect(shares, group[0], 20, 30.0)
    connect(shares, group[1], 20, 0.1)
    shares.update(group, [], 0.2)
    assert [item.share for item in group] == [1, 1]
    assert shares.explain(group) == ["", ""]


def test_a_quick_tcp_instance_takes_over_from_one_that_has_turned_slow():
    shares, quick, slow = Shares(), Standing(), Standing()
    for item in quick, slow:
        connect(shares, item, 20, 0.002)
    shares.update([quick, slow], [], 0.0)
    connect(shares, slow, 5, 3.0)
    shares.update([quick, slow], [], 1.0)
    assert quick.is_typical
    assert not shares.doubts_receiver(slow, quick)


def test_short_tcp_connections_are_trusted_if_the_other_instance_hangs():
    shares = Shares()
    quick = Standing()
    hung = Standing()
    connect(shares, quick, 20, 0.001)
    connect(shares, hung, 20)
    shares.update([quick, hung], [], 0.2)
    assert quick.is_typical
    assert not hung.is_typical


@pytest.mark.parametrize(("errors", "loses_calls"), [(2, False), (8, True)])
def test_one_of_two_instances_loses_calls_if_it_clearly_fails_more(errors, loses_calls):
    shares = Shares()
    good = Standing()
    bad = Standing()
    respond(shares, good, [200] * 20)
    respond(shares, bad, [500] * errors + [200] * (20 - errors))
    shares.update([good, bad], [], 1.0)
    assert (bad.share < 1) == loses_calls


@pytest.mark.parametrize(("has_moved", "share_min"), [(False, 0), (True, 1)])
def test_the_budget_pays_only_for_an_instance_that_has_received_calls(has_moved, share_min):
    shares, (slow, fast) = pair(1.0, 0.05)
    if has_moved:
        shares.record_move(slow, fast)
    respond(shares, fast, [429] * 5)
    shares.update([slow, fast], [], 0.4)
    assert shares.share_min == share_min


def test_a_spent_budget_returns_no_calls_to_a_broken_instance():
    shares, (working, broken) = pair(0.05, 0.05, 500)
    shares.record_move(broken, working)
    respond(shares, working, [429] * 5)
    shares.update([working, broken], [], 0.4)
    assert shares.share_min == 1
    assert broken.share < 0.01


@pytest.mark.parametrize(
    ("fast_s", "moves_calls", "result"),
    [
        (0.05, True, "50 ms, so it gets fewer calls"),
        (0.05, False, "50 ms, but it keeps its turns"),
        (0.002, True, "2 ms, but it keeps its turns"),
    ],
)
def test_a_slow_instance_is_reported_whether_or_not_it_loses_calls(fast_s, moves_calls, result):
    shares, group = pair(1.0, fast_s)
    shares.update(group, [], 0.4, moves_calls=moves_calls)
    assert shares.explain(group) == [f"it responds in 1000 ms, against a median of {result}", ""]


def test_an_instance_is_not_reported_as_slow_beside_one_that_only_redirects():
    shares, group = pair(0.5, 0.001, 302)
    assert shares.explain(group) == ["", ""]


def test_the_latest_latency_is_reported_while_the_average_lags():
    shares, group = pair(0.05, 0.05)
    respond(shares, group[0], [200] * 15, 1.0)
    shares.update(group, [], 0.4)
    assert "(most recently in 1000 ms)" in shares.explain(group)[0]
