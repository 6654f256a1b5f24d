"""Exponential backoff with jitter."""

import pytest

from raftstate.backoff import Backoff


def test_delays_grow_to_the_limit_and_start_again_after_a_reset() -> None:
    backoff = Backoff(1.0, 10.0, factor=3.0, jitter=0.0)
    assert [backoff.next_s() for _ in range(5)] == [1.0, 3.0, 9.0, 10.0, 10.0]
    backoff.reset()
    assert backoff.next_s() == 1.0


@pytest.mark.parametrize(("sample", "expected_s"), [(0.0, 8.0), (0.5, 6.0), (1.0, 4.0)])
def test_jitter_also_shortens_a_delay_that_has_reached_the_limit(sample: float, expected_s: float) -> None:
    assert Backoff(1.0, 8.0, random=lambda: sample).delay_s(20) == expected_s


def test_a_long_outage_does_not_overflow() -> None:
    assert Backoff(0.05, 30.0, jitter=0.0).delay_s(1_000_000) == 30.0
