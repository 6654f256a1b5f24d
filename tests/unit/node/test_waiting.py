"""Blocking waits: their deadline and their progress."""

import sys

import pytest

from cli.api.outages import read_patiently
from cli.errors import NoLeader
from node import waiting
from node.waiting import polls, wait_until
from tests.support.timing.virtual_time import VirtualClock


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> VirtualClock:
    clock = VirtualClock()
    monkeypatch.setattr(waiting, "time", clock)
    return clock


@pytest.mark.parametrize(("timeout_s", "count"), [(-1, 1), (0, 1), (3, 4), (3.5, 5)])
def test_the_first_poll_is_at_once_and_the_last_not_before_the_timeout(timeout_s: float, count: int) -> None:
    assert len(list(polls(timeout_s, 1))) == count


def test_a_wait_returns_the_first_true_value_or_the_last_one() -> None:
    values = iter(["", "", "leader", "other"])
    assert wait_until(lambda: next(values), 10, 1) == "leader"
    assert wait_until(list, 10, 1) == []


@pytest.mark.parametrize("is_terminal", [True, False])
def test_only_a_terminal_gets_progress(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], *, is_terminal: bool
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    wait_until(bool, 12, 1, what="a leader")
    expected = "Waiting for a leader (5 s)\nWaiting for a leader (10 s)\n"
    assert capsys.readouterr().err == (expected if is_terminal else "")


def test_a_patient_read_outlasts_only_an_outage_within_its_timeout(clock: VirtualClock) -> None:
    ends_at = clock.monotonic() + 8

    def read() -> str:
        if clock.monotonic() < ends_at:
            raise NoLeader("no leader")
        return "status"

    with pytest.raises(NoLeader):
        read_patiently(read, 5, 1)
    assert read_patiently(read, 5, 1) == "status"
