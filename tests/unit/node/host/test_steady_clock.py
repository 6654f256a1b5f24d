"""The time by which things expire follows small corrections at once, and a jump only after a day."""

from node.host.steady_clock import DOUBT_S, SteadyClock


def test_a_jump_counts_from_the_last_agreement():
    clock = SteadyClock(jump_s_max=10, remembered_s=5000, monotonic_s=100)
    assert clock.read(5110, 200) == 5110
    assert clock.read(5221, 300) == 5210
    assert clock.read(1e9, 199 + DOUBT_S) == 5109 + DOUBT_S
    assert clock.read(1e9, 200 + DOUBT_S) == 1e9
    assert clock.read(0, 201 + DOUBT_S) == 1e9 + 1
