"""A deregistered sidecar is reported only while it keeps asking for a stream."""

from node.agent.streams.deregistered import GRACE_S, SILENCE_S, DeregisteredSidecars


def test_it_is_reported_after_a_grace_period_and_until_it_is_silent_or_back() -> None:
    sidecars = DeregisteredSidecars()
    for name in "stopped", "running", "back":
        sidecars.add(name, "web", name, 0.0)
    for now, expected in (1.0, []), (GRACE_S, ["running", "back"]):
        for name in "running", "back", "unknown":
            sidecars.record_attempt(name, now)
        assert [status.instance for status in sidecars.statuses(now)] == expected
    sidecars.forget("back")
    assert [status.instance for status in sidecars.statuses(GRACE_S)] == ["running"]
    assert not list(sidecars.statuses(GRACE_S + SILENCE_S))
