"""The flags of ``lictor cluster slow``, and what each server simulates for them."""

import pytest

from cli.local.cluster.slowness import Slowness, bandwidth, expand_servers, incoming_links


@pytest.mark.parametrize(
    ("text", "bits_per_s"), [("10mbit", 10e6), ("1.5 Mbit/s", 1.5e6), ("500kbps", 500e3), ("1Gbit", 1e9), ("0", 0)]
)
def test_bandwidths_are_parsed(text: str, bits_per_s: float) -> None:
    assert bandwidth(text) == bits_per_s


@pytest.mark.parametrize("text", ["10", "10MB", "10MBps", "1kbit", "-1mbit", ""])
def test_an_unclear_or_tiny_bandwidth_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="such as 10mbit"):
        bandwidth(text)


def test_a_link_is_as_slow_as_the_slower_of_its_ends() -> None:
    slow = {"a": Slowness(bits_per_s=8e6), "b": Slowness(bits_per_s=16e6, delay_s=0.1), "c": Slowness(disk_s=1)}
    assert incoming_links("a", "abcd", slow) == {
        "b": {"BytesPerSecond": 1e6, "DelaySeconds": 0.1},
        "c": {"BytesPerSecond": 1e6, "DelaySeconds": 0.0},
        "d": {"BytesPerSecond": 1e6, "DelaySeconds": 0.0},
    }
    assert set(incoming_links("d", "abcd", slow)) == {"a", "b"}


def test_server_stands_for_all_servers_unless_one_has_that_name() -> None:
    assert expand_servers(["server"], ["server-1", "server-2"]) == ["server-1", "server-2"]
    assert expand_servers(["servers", "leader"], ["a", "b"]) == ["a", "b", "leader"]
    assert expand_servers(["server"], ["server", "second"]) == ["server"]
