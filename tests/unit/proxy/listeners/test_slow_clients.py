"""Which clients of a gateway are too slow, given that their kernels accept data in bursts."""

from unittest.mock import Mock

import pytest

from proxy.listeners.slow_clients import SlowClients

HOUR_S = 3600


def seconds_until_cut(bytes_taken, *, is_upload=False) -> int | None:
    """Return when a client is cut that has transferred ``bytes_taken(now)`` of an endless response, or upload."""
    connection = Mock()
    connection.codec.exchanges.return_value = [Mock(request_complete=not is_upload)]
    connection.transport.get_extra_info.return_value = b""
    connection.transport.get_write_buffer_size.return_value = 0
    upstream = Mock(connections={connection})
    upstream.cluster.memory.is_scarce = False
    reasons = []
    clients = SlowClients(upstream, reasons.append)
    clients.add(connection, 0)
    for now in range(HOUR_S):
        connection.codec.bytes_transferred.return_value = bytes_taken(now)
        clients.tick(now)
        if reasons:
            return now
    return None


@pytest.mark.parametrize(("bytes_per_s", "burst_bytes"), [(4000, 130_000), (4000, 1_000_000), (550, 130_000)])
def test_a_steady_reader_outlasts_the_pauses_between_bursts(bytes_per_s: int, burst_bytes: int) -> None:
    assert seconds_until_cut(lambda now: (now * bytes_per_s // burst_bytes + 1) * burst_bytes) is None


@pytest.mark.parametrize(("burst_bytes", "cut_at_s"), [(0, 75), (29_000, 75), (60_000, 195), (10**9, 315)])
def test_a_burst_earns_a_bounded_credit(burst_bytes: int, cut_at_s: int) -> None:
    assert seconds_until_cut(lambda now: burst_bytes) == cut_at_s


def test_a_trickle_below_the_minimum_uses_up_its_credit() -> None:
    assert seconds_until_cut(lambda now: 10**9 + now * 250) == 555


@pytest.mark.parametrize(("stops_at_s", "cut_at_s"), [(0, 75), (70, 195)])
def test_an_upload_that_stops_is_not_taken_for_a_burst(stops_at_s: int, cut_at_s: int) -> None:
    assert seconds_until_cut(lambda now: (min(now, stops_at_s) + 1) * 200_000, is_upload=True) == cut_at_s
