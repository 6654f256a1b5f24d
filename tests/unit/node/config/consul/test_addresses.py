"""Addresses and templates in Consul's configuration."""

import pytest

from node.config.consul.addresses import BadAddress, default_advertise_address, resolve
from node.config.consul.host import Interface

HOST = [
    Interface("lo", ("127.0.0.1/8", "::1/128"), frozenset({"up", "loopback"})),
    Interface("docker0", ("172.17.0.1/16",), frozenset({"up", "broadcast"})),
    Interface("eth0", ("10.0.0.5/16", "fd00::5/64", "fe80::5/64"), has_default_route=True),
    Interface("eth1", ("192.168.7.9/24",)),
    Interface("eth2", ("10.9.9.9/8",), flags=frozenset()),
    Interface("ppp0", ("8.8.4.4/32",)),
]


@pytest.mark.parametrize(
    ("text", "found"),
    [
        ("10.1.2.3", ["10.1.2.3"]),
        ("127.0.0.1 10.0.0.5", ["127.0.0.1", "10.0.0.5"]),
        ("{{ GetPrivateIP }}", ["10.0.0.5"]),
        ("{{ GetPrivateIPs }}", ["10.9.9.9", "172.17.0.1", "10.0.0.5", "192.168.7.9", "fd00::5"]),
        ("{{GetPublicIP}}", ["8.8.4.4"]),
        ("{{ GetPublicIPs }}", ["8.8.4.4"]),
        ("127.0.0.1 {{ GetPublicIP }}", ["127.0.0.1", "8.8.4.4"]),
        ('{{ GetPrivateInterfaces | limit 1 | attr "address" }}', ["10.0.0.5"]),
        (
            '{{ GetPrivateInterfaces | exclude "type" "ipv6" | join "address" " " }}',
            ["10.0.0.5", "172.17.0.1", "192.168.7.9"],
        ),
        ('{{ GetDefaultInterfaces | exclude "type" "IPv6" | attr "address" }}', ["10.0.0.5"]),
        (
            '{{ GetAllInterfaces | include "type" "ipv4" | sort "-address" | attr "address" }}',
            ["192.168.7.9"],
        ),
        (
            '{{ GetAllInterfaces | include "rfc" "1918" | sort "address" | offset 1 | attr "address" }}',
            ["10.9.9.9"],
        ),
        (
            '{{ GetAllInterfaces | include "flag" "up" | sort "name,size" | unique "name" | limit 2 }}',
            ["172.17.0.1", "10.0.0.5"],
        ),
        ("{{ GetInterfaceIP `eth[0-9]` }}", ["10.9.9.9"]),
        (
            r'{{ GetAllInterfaces | include "name" "^eth\\d$" | include "size" "24" | attr "address" }}',
            ["192.168.7.9"],
        ),
        ('{{ GetAllInterfaces | include "flags" "forwardable|up" | attr "address" }}', ["127.0.0.1"]),
        ('{{ GetInterfaceIP "eth1" }}', ["192.168.7.9"]),
        ('{{ GetPrivateInterfaces | include "network" "192.168.0.0/16" | attr "address" }}', ["192.168.7.9"]),
        ('{{ GetAllInterfaces | include "name" "^eth" | include "type" "ipv6" | attr "address" }}', ["fd00::5"]),
        ('{{ GetAllInterfaces | exclude "name" "eth" | limit 1 | attr "address" }}', ["127.0.0.1"]),
        ('{{ GetAllInterfaces | include "flags" "up|loopback" | join "address" " " }}', ["127.0.0.1", "::1"]),
    ],
)
def test_a_value_resolves_to_addresses_of_the_host(text: str, found: list[str]) -> None:
    assert resolve(text, HOST) == found


@pytest.mark.parametrize(
    "text",
    [
        "",
        "web-1",
        '{{ GetInterfaceIP "eth9" }}',
        "{{ GetMagic }}",
        "{{ GetPrivateIP | x }}",
        "{{ GetPrivateIP | }}",
        '{{ GetAllInterfaces | sort "luck" | attr "address" }}',
        '{{ GetAllInterfaces | include "type" "ipx" | attr "address" }}',
        '{{ GetAllInterfaces | include "name" "(" | attr "address" }}',
    ],
)
def test_a_value_that_resolves_to_no_address_is_rejected(text: str) -> None:
    with pytest.raises(BadAddress):
        resolve(text, HOST)


def test_the_default_address_is_the_only_private_one() -> None:
    lo, overlay = HOST[0], Interface("overlay0", ("100.64.0.7/10",))
    assert default_advertise_address([lo, overlay, HOST[2]]) == "10.0.0.5"
    assert default_advertise_address([lo, overlay]) == "100.64.0.7"
    assert default_advertise_address([lo]) == "127.0.0.1"
    with pytest.raises(BadAddress, match="choose one"):
        default_advertise_address(HOST)
