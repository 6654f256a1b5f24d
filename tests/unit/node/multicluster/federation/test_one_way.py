"""When a link counts as working in only one direction."""

import pytest

from node.multicluster.federation.link import OneWayDetector


@pytest.mark.parametrize(
    ("pings", "up_until", "now", "expected"),
    [
        ([], 0, 10, False),
        (range(6), 0, 5, True),
        (range(5), 0, 6, False),  # not for long enough
        (range(10), 7, 9, False),  # the link has only just gone down
        (range(10), 0, 13, False),  # the pings have stopped too
        ([*range(10), 60], 0, 60, False),  # an outage has ended, and the link is about to recover
    ],
)
def test_only_continuous_pings_confirm_it(pings, up_until, now, expected) -> None:
    detector = OneWayDetector()
    for at in pings:
        detector.on_ping(at, is_up=at < up_until)
    assert detector.is_confirmed(now) == expected
