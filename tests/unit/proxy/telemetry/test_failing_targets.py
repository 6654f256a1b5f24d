"""The names and addresses that keep failing."""

from proxy.telemetry.failing_targets import CURRENT_S, STREAK_GAP_S, TRACKED_MAX, FailingTargets
from raftstate.model.proxy.observations import TARGET_CHARS, TARGETS_MAX


def test_a_streak_ends_with_a_success_or_with_time() -> None:
    failing = FailingTargets()
    for now in (1.0, 2.0):
        for name in ("a", "b"):
            failing.failed(name, name, "reason", now)
    failing.succeeded("a")
    assert [(item.destination, item.count, item.since) for item in failing.report(3.0)] == [("b", 2, 1.0)]
    assert failing.report(3.0 + CURRENT_S) == ()
    failing.failed("b", "b", "reason", 3.0 + STREAK_GAP_S)
    assert failing.report(3.0 + STREAK_GAP_S)[0].count == 1


def test_a_flood_of_names_is_bounded_and_does_not_hide_a_steady_failure() -> None:
    failing = FailingTargets()
    for number in range(10 * TRACKED_MAX):
        failing.failed(str(number), "x" * 1000, "reason", 1.0)
        if number % 100 == 0:
            failing.failed("db", "db", "reason", 1.0)
    first, *others = failing.report(1.0)
    assert (first.destination, first.count, len(others)) == ("db", 26, TARGETS_MAX - 1)
    assert {len(item.destination) for item in others} == {TARGET_CHARS}
