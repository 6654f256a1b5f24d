"""Which instances get the calls that others lose."""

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
