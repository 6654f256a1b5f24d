"""Calls between hosts while nodes are restarted, partitioned, moved and replaced."""

import pytest

from tests.hosts.changes import CHANGES, Harm, judged, run


def test_a_removed_instance_excuses_one_call_during_the_change() -> None:
    lost = "!TimeoutError: timed out"
    log = f"90.0 9.0 {lost}\n100.0 5000.0 {lost}\n106.0 9.0 {lost}\n107.0 9.0 Hello\n131.0 9.0 {lost}"
    report = judged(log, [Harm("replace client-2", 102.0, 110.0), Harm("move client-2", 120.0, 130.0)], [])
    assert report.calls == 5
    assert [line.split()[0] for line in report.excused] == ["100.0"]
    assert [line.split()[0] for line in report.lost] == ["90.0", "106.0", "131.0"]


@pytest.mark.timeout(900)
def test_no_call_is_lost_except_on_a_removed_instance() -> None:
    # One server and one instance; `python -m tests.hosts` changes all of them. Restarts: test_nothing_lost.py.
    changes = [change for change in CHANGES if change != "restart"]
    report = run(0.0, changes=changes, nodes=("server-1", "client-2"))
    assert report.lost == [], report.changes
    assert len(report.excused) <= len(changes)
    assert report.calls > 100
