"""EDNS: the OPT record in queries and responses."""

import pytest
from dnslib import EDNS0, RCODE, DNSRecord, EDNSOption

from node.api.dns.edns import BADVERS
from node.api.dns.message import Reply


def asked(*subnets: bytes, version: int = 0, do: bool = False) -> DNSRecord:
    """Return a request as it comes, for these subnets of clients."""
    request = DNSRecord.question("web.service.consul")
    flags = "do" if do else ""
    request.add_ar(EDNS0(udp_len=1232, version=version, flags=flags, opts=[EDNSOption(8, one) for one in subnets]))
    return DNSRecord.parse(request.pack())


@pytest.mark.parametrize(
    ("subnet", "client"),
    [
        (bytes([0, 1, 32, 0, 10, 0, 0, 2]), "10.0.0.2"),
        (bytes([0, 1, 22, 0, 10, 0, 4]), "10.0.4.0"),
        (bytes([0, 1, 0, 0]), ""),
        (bytes([0, 2, 56, 0, 0xFD, 0, 0, 0, 0, 0, 7]), "fd00:0:0:700::"),
    ],
)
def test_the_response_echoes_the_client_subnet(subnet: bytes, client: str) -> None:
    """A resolver that keeps it gives it to no other client: RFC 7871, section 7.2.1."""
    reply = Reply(asked(subnet), udp=True)
    assert reply.edns.client == client
    for depends, scope in ((False, 0), (True, subnet[2])):
        reply.edns.depends_on_client = depends
        (record,) = DNSRecord.parse(reply.pack()).ar
        assert [bytes(one.data) for one in record.rdata] == [subnet[:3] + bytes([scope]) + subnet[4:]]


@pytest.mark.parametrize(
    "subnet",
    [b"\0\1\x20", bytes([0, 1, 32, 0, 10]), bytes([0, 1, 40, 0, 1, 2, 3, 4, 5]), bytes([0, 1, 9, 0, 10, 1])],
)
def test_an_invalid_subnet_is_a_format_error(subnet: bytes) -> None:
    assert Reply(asked(subnet), udp=True).edns.rcode == RCODE.FORMERR


def test_an_unsupported_edns_version_is_answered_with_the_supported_one() -> None:
    """RFC 6891, section 6.1.3."""
    reply = Reply(asked(version=1, do=True), udp=True)
    assert reply.edns.rcode == BADVERS
    reply.rcode = reply.edns.rcode
    found = DNSRecord.parse(reply.pack())
    (record,) = found.ar
    assert (record.edns_rcode << 4 | found.header.rcode, record.edns_ver, record.edns_do) == (BADVERS, 0, 1)
    twice = asked()
    twice.add_ar(EDNS0())
    assert Reply(twice, udp=True).edns.rcode == RCODE.FORMERR


def test_the_largest_reply_fits_into_a_datagram() -> None:
    request = DNSRecord.question("web.service.consul")
    request.add_ar(EDNS0(udp_len=65535))
    reply = Reply(request, udp=True)
    while reply.answer(1, bytes(4), 0):
        pass
    assert 65_000 < len(reply.pack()) <= 65_507
