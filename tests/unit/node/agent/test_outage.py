"""When an app that has stopped turns critical, and how soon it passes again."""

import pytest

from node.agent.checks.outage import INTERVAL_S, Outage

OFFSETS_S = [INTERVAL_S * step / 20 for step in range(20)]


def follow(stop_s: float, length_s: float) -> tuple[float | None, float]:
    """Probe an app that stops once. Return how long it took to notice its stop, if at all, and its return."""
    outage, now, noticed_s = Outage(), 0.0, None
    while now < stop_s + length_s:
        if outage.record(now < stop_s, now, now) and noticed_s is None:
            noticed_s = now - stop_s
        now += outage.pause_s(now)
    return noticed_s, now - stop_s - length_s


def test_an_app_that_is_back_within_three_seconds_is_never_down() -> None:
    assert {follow(offset_s, 3.0)[0] for offset_s in OFFSETS_S} == {None}


@pytest.mark.parametrize("length_s", [4.5, 10, 60, 3600])
def test_a_longer_stop_is_noticed_soon_and_so_is_its_end(length_s: float) -> None:
    for offset_s in OFFSETS_S:
        noticed_s, late_s = follow(offset_s, length_s)
        assert (length_s < 10) if noticed_s is None else (noticed_s < 10 and late_s <= length_s / 10)


def test_a_stalled_agent_and_an_unknown_result_count_for_nothing() -> None:
    outage = Outage()
    assert not outage.record(False, 0.0, 60.0)
    assert not outage.record(False, 60.5, 120.0)
    assert not outage.record(None, 121.0, 122.0)
    assert not outage.record(False, 127.0, 127.0)
