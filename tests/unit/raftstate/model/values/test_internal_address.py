"""Which addresses count as internal."""

import ipaddress

import pytest

from raftstate.model.values.internal_address import internal_address_kind

HOSTS = frozenset(map(ipaddress.ip_address, ("10.0.0.7", "fd12::7")))


@pytest.mark.parametrize(
    "address",
    [
        "127.0.0.1",
        "127.9.9.9",
        "0.0.0.0",
        "0.1.2.3",
        "::1",
        "::",
        "::ffff:127.0.0.1",
        "::ffff:7f00:1",
        "64:ff9b::7f00:1",
    ],
)
def test_loopback_is_detected_in_every_notation(address: str) -> None:
    assert internal_address_kind(address) == "a loopback address"


@pytest.mark.parametrize("address", ["169.254.7.7", "fe80::7", "fe80::7%eth0", "::ffff:169.254.7.7"])
def test_link_local_addresses_are_internal(address: str) -> None:
    assert internal_address_kind(address) == "a link-local address"


def test_private_networks_are_external_except_for_mesh_hosts() -> None:
    assert not internal_address_kind("10.0.0.7")
    assert not internal_address_kind("10.0.0.8", HOSTS)
    assert not internal_address_kind("2001:db8::1%eth0", HOSTS)
    assert (
        internal_address_kind("10.0.0.7", HOSTS)
        == internal_address_kind("::ffff:10.0.0.7", HOSTS)
        == "the address of a mesh host"
    )
    assert internal_address_kind("fd12:0::0007", HOSTS) == "the address of a mesh host"


def test_a_hostname_is_not_an_address() -> None:
    with pytest.raises(ValueError, match=r"db\.example\.com"):
        internal_address_kind("db.example.com")
