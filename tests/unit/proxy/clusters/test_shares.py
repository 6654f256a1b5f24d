"""Which instances lose calls, which get them, and what the failure budget pays for."""

import pytest

from proxy.clusters.shares import Shares, Standing


def test_an_instance_that_only_redirects_gains_nothing_from_an_ejection():
    shares = Shares()
    ejected, typical, redirecting = group = [Standing() for _ in range(3)]
    for item, status in zip(group, (200, 200, 302), strict=True):
        for _ in range(50):
            shares.record_response(item, status, is_error=False, failed=False)
    ejected.is_ejected = True
    shares.update(group, [], now=0.1)
    assert redirecting.pace / (redirecting.pace + typical.pace) == pytest.approx(1 / 3)


@pytest.mark.parametrize(("errors", "loses_calls"), [(11, False), (14, True)])
def test_one_of_two_instances_loses_calls_only_if_it_clearly_fails_most(errors, loses_calls):
    shares = Shares()
    good = Standing()
    bad = Standing()
    for status in [500] * errors + [200] * (20 - errors):
        shares.record_response(good, 200, is_error=False, failed=False)
        shares.record_response(bad, status, is_error=status == 500, failed=status == 500)
    shares.update([good, bad], [], 1.0)
    assert (bad.share < 1) == loses_calls


def test_the_earlier_failures_of_one_instance_do_not_excuse_those_of_moved_calls():
    shares = Shares()
    group = [Standing() for _ in range(4)]
    full, receiver, _, ejected = group
    for _ in range(100):
        for item in group:
            shares.record_response(item, 429 if item is full else 200, is_error=False, failed=item is full)
    ejected.is_ejected = True
    shares.update(group, [], 1.0)
    for status in [429, *[200] * 9] * 5:
        shares.record_response(receiver, status, is_error=False, failed=status == 429)
    assert shares.budget.used == 1
