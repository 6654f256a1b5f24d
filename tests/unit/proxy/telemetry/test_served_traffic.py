"""Failed handshakes are attributed to real clients only if they replace successful traffic."""

from proxy.telemetry.served_traffic import ServedTraffic


def served_at(*times: float) -> ServedTraffic:
    traffic = ServedTraffic()
    for total, now in enumerate(times, 1):
        traffic.record(total, now)
    return traffic


def test_failures_at_an_idle_listener_are_noise() -> None:
    assert not served_at().record_failure(100)
    assert not served_at(10, 50, 99).record_failure(100)


def test_an_outage_after_steady_traffic_lasts_until_a_success() -> None:
    traffic = served_at(97, 98, 99)
    assert all(traffic.record_failure(now) for now in range(100, 2000, 10))
    traffic.record(4, 2000)
    assert not traffic.record_failure(2001)


def test_a_change_counts_only_at_a_listener_that_was_in_use_and_until_a_success() -> None:
    unused, used = served_at(), served_at(10)
    for traffic in (unused, used):
        traffic.listener_changed(100)
    assert (unused.record_failure(101), used.record_failure(101)) == (False, True)
    used.record(2, 110)
    assert not used.record_failure(111)
