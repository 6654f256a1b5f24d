"""The state machine parses addresses and times with the standard library, whose results change between versions.

These are the results of Lictor 0.14.0. If a new Python changes one, servers that run different Pythons would reach
different states. Keep the old result in the function that fails, and do not change the table.
"""

import pytest

from raftstate.model.proxy.transparent import extra_address_problem
from raftstate.model.values.address import is_ip, is_network
from raftstate.model.values.times import parse_time
from raftstate.state.requests import parse_time_us
from raftstate.state.virtual_addresses import _canonical

ADDRESSES = [
    ("::ffff:10.0.0.1", "::ffff:10.0.0.1", True),
    ("::ffff:a00:1", "::ffff:10.0.0.1", True),
    ("::FFFF:127.0.0.1", "::ffff:127.0.0.1", False),
    ("::ffff:0.0.0.0", "::ffff:0.0.0.0", False),
    ("::ffff:224.0.0.1", "::ffff:224.0.0.1", False),
    ("::ffff:240.0.0.1", "::ffff:240.0.0.1", True),
    ("::10.0.0.1", "::a00:1", True),
    ("64:ff9b::10.0.0.1", "64:ff9b::a00:1", True),
    ("2001:DB8:0:0:1:0:0:1", "2001:db8::1:0:0:1", True),
    ("1:2:3:4:5:6:7::", "1:2:3:4:5:6:7:0", True),
    ("fe80::1%eth0", "fe80::1%eth0", False),
    ("010.0.0.1", None, False),
    ("10.1", None, False),
    ("١٠.0.0.1", None, False),
]
NETWORKS = [
    ("10.0.0.1/8", True),
    ("10.0.0.0/255.0.0.0", True),
    ("10.0.0.0/0.0.0.255", True),
    ("10.0.0.0/08", True),
    ("10.0.0.0/33", False),
    ("::ffff:10.0.0.0/104", True),
    ("fe80::%eth0/64", True),
    ("10/8", False),
]
TIMES = [
    ("2026-01-02T03:04:05Z", 1767323045000000, 1767323045.0),
    ("2026-01-02T03:04:05.123456789Z", 1767323045123456, 1767323045.123456),
    ("2026-01-02T03:04:05,5Z", 1767323045500000, 1767323045.5),
    ("2026-01-02T03:04:05.Z", None, None),
    ("2026-01-02T24:00:00Z", 1767398400000000, 1767398400.0),
    ("2026-01-02T23:59:60Z", None, None),
    ("2026-01-02t03:04:05z", None, None),
    ("2026-01-02 03:04:05+01", 1767319445000000, 1767319445.0),
    ("2026-01-02T03:04.5Z", None, None),
    ("2026-01-02T03.5Z", None, None),
    ("2026-01-02T03:04:05:06Z", None, None),
    ("2026-01-02T03:04:05 Z", 1767323045000000, 1767323045.0),
    ("2026-01-02T03:04:05+00:90", None, None),
    ("2026-01-02T03:04:05+24:00", None, None),
    ("2026-01-02T03:04:05+00:00:00.5", 1767323044500000, 1767323044.5),
    ("20260102T030405Z", 1767323045000000, 1767323045.0),
    ("2026-W01-5T03:04Z", 1767323040000000, 1767323040.0),
    ("2026-002T03:04Z", None, None),
    ("2026-01-02T03:04:05", None, 1767323045.0),
    ("2026-01-02", None, 1767398400.0),
    ("0001-01-01T00:00:00Z", -62135596800000000, -62135596800.0),
]


@pytest.mark.parametrize(("text", "stored", "is_accepted"), ADDRESSES)
def test_an_address(text, stored, is_accepted):
    assert (_canonical(text) if is_ip(text) else None) == stored
    assert (not extra_address_problem(text)) == is_accepted


@pytest.mark.parametrize(("text", "is_valid"), NETWORKS)
def test_a_network(text, is_valid):
    assert is_network(text) == is_valid


@pytest.mark.parametrize(("text", "in_command_us", "in_entry_s"), TIMES)
def test_a_time(text, in_command_us, in_entry_s):
    assert parse_time_us(text) == in_command_us
    if in_entry_s is None:
        with pytest.raises(ValueError):
            parse_time(text)
    else:
        assert parse_time(text) == in_entry_s
