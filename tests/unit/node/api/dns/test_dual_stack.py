"""Which tagged address answers for each IP family in another datacenter."""

import ipaddress

import pytest

from node.api.dns.dual_stack import by_family, wan_tags
from node.api.dns.instances import address_of

OWN, WAN, LAN6, WAN6 = "10.0.0.1", "192.0.2.1", "fd00::1", "2001:db8::1"


@pytest.mark.parametrize(
    ("tagged", "translated", "expected"),
    [
        ({"lan_ipv4": OWN, "wan_ipv4": OWN, "wan": WAN}, WAN, [WAN]),
        ({"lan_ipv4": OWN, "lan_ipv6": LAN6, "wan": WAN}, WAN, [WAN]),
        ({"lan_ipv6": LAN6, "wan": OWN, "wan_ipv4": OWN}, OWN, [OWN, LAN6]),
        ({"lan_ipv6": WAN6, "wan_ipv6": WAN6, "wan": WAN}, WAN, [WAN, WAN6]),
        ({"wan_ipv6": WAN}, OWN, [OWN]),
        ({"wan": OWN, "wan_ipv4": WAN, "wan_ipv6": "not an address"}, OWN, [WAN]),
    ],
)
def test_a_wan_address_is_not_mixed_with_lan_addresses(tagged, translated, expected):
    addresses = by_family(address_of(translated), wan_tags(tagged, OWN, translated))
    assert [str(ipaddress.ip_address(address.data)) for address in addresses] == expected
