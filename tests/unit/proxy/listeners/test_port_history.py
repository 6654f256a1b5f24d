"""A closed port is reported if it had steady traffic, until its replacement is used."""

from collections.abc import Sequence

import pytest

from proxy.listeners.port_history import PortHistory
from raftstate.model.proxy.observations import REGRESSION_S, ClosedPort, merged_closed_ports


def history_with_traffic(seconds: Sequence[int] = (97, 98, 99)) -> PortHistory:
    """Return the history of 100 seconds of a listener that has traffic in some of them."""
    history = PortHistory()
    history.update({"web": 8443}, 0)
    for now in range(100):
        history.record_traffic("web", sum(second <= now for second in seconds), now)
    return history


@pytest.mark.parametrize(
    ("seconds", "is_steady"),
    [
        ((97, 98, 99), True),
        ((70, 80, 90), True),
        ((), False),
        ((99,), False),
        ((80, 81, 82), False),
        ((1, 50, 99), False),
    ],
)
def test_only_ongoing_traffic_is_steady(seconds: Sequence[int], is_steady: bool) -> None:
    history = history_with_traffic(seconds)
    history.update({"web": 8444}, 100)
    assert history.closed_ports(100) == (ClosedPort("web", 8443, 8444, is_steady),)


@pytest.mark.parametrize(
    ("ports", "new_ports"),
    [({}, [0]), ({"8444": 8444}, [8444]), ({"renamed": 8443}, []), ({"web": 8443, "added": 8444}, [])],
)
def test_a_listener_is_removed_replaced_or_renamed(ports: dict[str, int], new_ports: list[int]) -> None:
    history = history_with_traffic()
    history.update(ports, 100)
    assert [item.new_port for item in history.closed_ports(100)] == new_ports


def test_a_second_move_is_followed_and_a_restored_port_is_forgotten() -> None:
    history = history_with_traffic()
    history.update({"web": 8444}, 100)
    history.update({"web": 8445}, 101)
    assert [item for item in history.closed_ports(101) if item.had_traffic] == [ClosedPort("web", 8443, 8445, True)]
    history.update({"web": 8443}, 102)
    assert not any(item.had_traffic for item in history.closed_ports(102))


def test_connections_that_outlive_a_move_are_not_traffic_of_the_new_port() -> None:
    history = history_with_traffic()
    history.update({"web": 8444}, 100)
    for now in range(101, 110):
        history.record_traffic("web", now, now)
    history.update({"web": 8443}, 110)
    assert history.closed_ports(110) == (ClosedPort("web", 8444, 8443, had_traffic=False),)


def test_a_closed_port_expires() -> None:
    history = history_with_traffic()
    history.update({"web": 8444}, 100)
    assert history.unused_new_ports(99 + REGRESSION_S) == {8444}
    assert history.closed_ports(100 + REGRESSION_S) == ()


def test_a_client_of_any_worker_counts_for_the_new_port() -> None:
    busy, idle = history_with_traffic(), history_with_traffic(())
    for history in (busy, idle):
        history.update({"web": 8444}, 100)
    idle.record_client(8444)
    assert idle.unused_new_ports(101) == set()
    merged = merged_closed_ports([*busy.closed_ports(101), *idle.closed_ports(101)])
    assert merged == (ClosedPort("web", 8443, 8444, had_traffic=True, new_port_used=True),)


def test_a_closed_port_is_in_the_past_within_30_seconds() -> None:
    history = history_with_traffic()
    history.update({}, 100)
    assert [history.closed_ports(now)[0].is_past for now in (110, 127)] == [False, True]
