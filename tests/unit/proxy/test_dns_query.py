"""A query is parsed as dnslib parses it, unless that would take long."""

import struct

import pytest
from dnslib import EDNS0, QTYPE, RR, SOA, DNSError, DNSRecord, EDNSOption

from proxy.net.dns_query import parse_query
from tests.support.api.dns_queries import COSTLY_QUERIES


@pytest.mark.parametrize("name", COSTLY_QUERIES)
def test_a_costly_query_is_rejected(name: str) -> None:
    with pytest.raises(DNSError, match="more than 1000 fields"):
        parse_query(COSTLY_QUERIES[name])


@pytest.mark.parametrize("name", ["example.com", ".".join("a" * 126), ".".join("0" * 32) + ".ip6.arpa"])
def test_a_query_with_options_padding_and_other_records_is_unchanged(name: str) -> None:
    query = DNSRecord.question(name, "IXFR")
    query.add_auth(RR(name, QTYPE.SOA, rdata=SOA("ns.example.com", "admin.example.com")))
    subnet = EDNSOption(8, struct.pack("!HBB3s", 1, 24, 0, b"\xc0\0\2"))
    query.add_ar(
        EDNS0(udp_len=4096, flags="do", opts=[subnet, EDNSOption(10, bytes(24)), EDNSOption(12, bytes(3000))])
    )
    message = bytes(query.pack())
    assert parse_query(message).pack() == message
