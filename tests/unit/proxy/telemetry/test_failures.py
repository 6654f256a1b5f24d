"""Failures are counted by reason code, and reported for as long as they continue."""

from proxy.message.head import RequestHead
from proxy.message.headers import NO_HEADERS
from proxy.telemetry.failures import KINDS_MAX, FailureLog
from raftstate.model.proxy.observations import STREAKS_MAX, FailureStreak, ProxyObservations, merged_observations


def streaks(log: FailureLog, calls: int, now: float) -> list[FailureStreak]:
    """Return the current streaks of calls from web to api."""
    return list(log.streaks(calls, now, "outbound", "web", "api"))


def failing(count: int, gap_s: float, every: int = 1) -> FailureLog:
    """Return a log in which one of ``every`` calls has failed, the last at ``count * gap_s``."""
    log = FailureLog()
    for number in range(1, count + 1):
        log.add("upstream-failed", "app-down", "reset", number * every, number * gap_s, 502)
    return log


def test_successful_calls_end_a_streak_but_not_the_count() -> None:
    log = failing(10, 1.0)
    (one,) = streaks(log, 12, 11.0)
    assert (one.count, one.attempts, one.since, one.last, one.destination) == (10, 12, 1.0, 10.0, "api")
    assert streaks(log, 12, 13.5) == []
    assert log.by_reason == {"upstream-failed": 10}


def test_a_streak_outlasts_the_usual_gap_between_its_failures() -> None:
    assert streaks(failing(5, 5.0, every=50), 290, 29.0), "one call in fifty fails"
    assert streaks(failing(3, 30.0), 3, 115.0), "every call fails, and there are two a minute"
    assert not streaks(failing(10, 1.0), 10, 21.0), "the calls have stopped"


def test_a_failure_long_after_recovery_starts_a_new_streak() -> None:
    log = failing(10, 1.0)
    log.add("upstream-failed", "app-down", "reset", 500, 40.0, 502)
    assert [(one.count, one.attempts) for one in streaks(log, 500, 40.0)] == [(1, 1)]


def test_the_sample_has_no_query_and_no_control_characters() -> None:
    log, head = FailureLog(), RequestHead(b"GET", b"/cart\x1b?token=secret", NO_HEADERS)
    head.authority = b"shop.example"
    log.add("no-route", "no-route", "no route", 1, 1.0, 404, head=head)
    assert streaks(log, 1, 1.0)[0].sample == "GET shop.example/cart?: no route"


def test_the_number_of_streaks_is_bounded_and_noise_is_dropped_first() -> None:
    log = FailureLog()
    for number in range(2 * KINDS_MAX):
        log.add("jwt-missing", "denied", "", number + 1, 1.0, 401, f"service-{number}")
    log.add("upstream-failed", "app-down", "", 1000, 1.0, 502)
    found = streaks(log, 1000, 1.0)
    assert len(found) == KINDS_MAX
    kept = merged_observations([ProxyObservations(tuple(found))] * 2).failures
    assert (len(kept), kept[0].reason, kept[0].count) == (STREAKS_MAX, "upstream-failed", 2)


def test_a_failure_at_startup_does_not_hide_the_successes_after_it() -> None:
    log = FailureLog()
    log.add("closed-early", "connection", "", 1, 0.0)
    for number in range(30):  # after three successes
        log.add("closed-early", "connection", "", 5 + number, 4.0 + number)
    assert [streak.is_unusual for streak in log.streaks(34, 33.0, "outbound", "web", "api")] == [True]
