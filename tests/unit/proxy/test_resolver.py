"""The sidecar's DNS resolver, and the hostnames behind an app's connections."""

import asyncio
import socket
import time
from collections.abc import AsyncIterator
from typing import Any

import pytest
from dnslib import CNAME, QTYPE, RCODE, RR, A, DNSRecord
from hypothesis import given
from hypothesis import strategies as st

from proxy.config.configuration import Configuration
from proxy.dns.resolver import Resolver
from proxy.dns.server import DnsServer
from proxy.net.dns_exchange import exchange_tcp
from proxy.net.resolved_names import NAMES_PER_ADDRESS_MAX, ResolvedNames, requested_host
from proxy.net.tasks import Tasks
from raftstate.model.proxy.sidecar import SidecarSelf, SidecarUpdate
from raftstate.model.proxy.transparent import DnsMessage, MeshService, TransparentConfig, alias_address, restriction
from tests.support.api.dns_queries import COSTLY_QUERIES

SERVICES = (
    MeshService("Api", "240.1.2.3", had_sidecars=True),
    MeshService("plain", "240.1.2.4", outside_mesh=True),
    MeshService("sites", "240.1.2.5", hosts=("*.example.com",), port=443),
    MeshService("shop", "240.1.2.6", hosts=("*.shop.example.com", "www.example.com"), port=443),
)
UPSTREAM = "Api.virtual/api-1@n1"
ALIAS = alias_address(UPSTREAM)


async def query_agent(query: bytes, udp: bool) -> DnsMessage:
    """Answers with an alias, or without one if the name has the tag ``old``."""
    reply, is_old = DNSRecord.parse(query).reply(), b"\x03old" in query
    reply.add_answer(RR(reply.q.qname, rdata=A("10.0.0.2" if is_old else ALIAS)))
    return DnsMessage(bytes(reply.pack()), upstreams=None if is_old else (UPSTREAM,))


class Upstream(asyncio.DatagramProtocol):
    """Answers every query with one address, or with SERVFAIL."""

    def __init__(self, address: str) -> None:
        self.address = address

    def connection_made(self, transport: Any) -> None:
        self.transport = transport

    def datagram_received(self, data: bytes, addr: Any) -> None:
        reply = DNSRecord.parse(data).reply()
        if self.address:
            if (target := str(reply.q.qname).removesuffix("cname.example.")) != str(reply.q.qname):
                reply.add_answer(RR(reply.q.qname, QTYPE.CNAME, rdata=CNAME(f"{target}service.consul")))
            reply.add_answer(RR(reply.q.qname, rdata=A(self.address)))
        else:
            reply.header.rcode = RCODE.SERVFAIL
        self.transport.sendto(reply.pack(), addr)


@pytest.fixture
async def resolving() -> AsyncIterator[tuple[Resolver, ResolvedNames]]:
    loop, config, names = asyncio.get_running_loop(), Configuration(), ResolvedNames()
    transports = [
        (await loop.create_datagram_endpoint(lambda ip=ip: Upstream(ip), ("127.0.0.1", 0)))[0]
        for ip in ("10.0.0.1", "", "192.0.2.1")
    ]
    agent, *nameservers = (transport.get_extra_info("sockname") for transport in transports)
    settings = TransparentConfig(
        15001, services=SERVICES, domains=("consul",), agent_dns=agent, restricted=(restriction("secret"),)
    )
    config.apply(SidecarUpdate(1, transparent=settings))
    config.self = SidecarSelf("web-proxy", "web", "web", "n1", "dc1", "", "", 0, "", 0)

    async def remember(name: str, addresses: list[bytes]) -> None:
        names.add(name, addresses)

    yield Resolver(config, remember, lambda: nameservers, query_agent), names
    for transport in transports:
        transport.close()


@pytest.mark.parametrize(
    ("name", "kind", "expected"),
    [
        ("API.service.consul", "A", "240.1.2.3"),
        ("api.virtual.consul", "A", "240.1.2.3"),
        ("api.service.consul", "AAAA", "NOERROR"),
        ("api.service.dc1.dc.consul", "A", "240.1.2.3"),
        ("api.connect.default.ns.default.ap.consul", "A", "240.1.2.3"),
        ("_api._tcp.service.dc1.consul", "A", "240.1.2.3"),
        ("api.service.consul", "SRV", ALIAS),
        ("_api._tcp.consul", "SRV", ALIAS),
        ("v2.api.service.consul", "A", ALIAS),
        ("api.service.dc2.consul", "A", ALIAS),
        ("api.service.eu.peer.consul", "A", ALIAS),
        ("nearest.query.consul", "A", ALIAS),
        ("old.api.service.consul", "A", "SERVFAIL"),
        ("secret.service.dc1.dc.consul", "A", "NXDOMAIN"),
        ("v2.secret.service.consul", "A", ALIAS),
        ("api.cname.example", "A", "240.1.2.3"),
        ("v2.api.cname.example", "A", ALIAS),
        ("plain.cname.example", "A", "192.0.2.1"),
        ("api.ingress.consul", "A", "10.0.0.1"),
        ("v2.plain.service.consul", "A", "10.0.0.1"),
        ("api.service.dc1.dc.consul.corp.example", "A", "NXDOMAIN"),
        ("plain.service.consul", "A", "10.0.0.1"),
        ("plain.virtual.consul", "A", "240.1.2.4"),
        ("api.service.consul.corp.example", "A", "NXDOMAIN"),
        ("www.notconsul", "A", "192.0.2.1"),
    ],
)
async def test_each_name_is_answered_by_its_source(resolving: Any, name: str, kind: str, expected: str) -> None:
    query = DNSRecord.question(name, kind)
    reply = DNSRecord.parse(await resolving[0].respond(query.pack(), udp=True))
    assert (reply.header.id, reply.header.ra, str(reply.q.qname)) == (query.header.id, 1, f"{name}.")
    assert (str(reply.rr[-1].rdata) if reply.rr else RCODE[reply.header.rcode]) == expected


async def test_an_alias_leads_to_its_upstream_also_after_a_reload(resolving: Any) -> None:
    resolver, names = resolving
    address = socket.inet_aton(ALIAS)
    names.add("api.virtual", [address])  # a hostname that looks like an upstream
    assert names.upstream_of(address, ["api.virtual"]) is None
    await resolver.respond(DNSRecord.question("v2.api.service.consul").pack(), udp=True)
    assert names.upstream_of(address, ()) == UPSTREAM
    assert ResolvedNames().upstream_of(address, ["api.virtual", UPSTREAM]) == UPSTREAM


async def test_names_that_keep_failing_are_reported_but_not_their_search_domains(resolving: Any) -> None:
    resolver = resolving[0]
    for name in (
        "secret.service.consul",
        "secret.service.consul.corp",
        "api.service.consul.corp",
        "api.service.consul",
    ):
        await resolver.respond(DNSRecord.question(name).pack(), udp=True)
    (streak,) = resolver.failing.report(time.time())
    assert (streak.destination, streak.reason, streak.count) == ("secret.service.consul", "unknown-mesh-name", 2)


async def test_forwarded_names_are_remembered(resolving: Any) -> None:
    resolver, names = resolving
    for number in range(9):
        await resolver.respond(DNSRecord.question(f"Host{number}.example").pack(), udp=True)
    await resolver.respond(DNSRecord.question("<script>.example").pack(), udp=True)
    ((address, hosts),) = names.by_address.items()
    assert (address, hosts[0], len(hosts)) == (bytes((192, 0, 2, 1)), "host8.example", NAMES_PER_ADDRESS_MAX)
    assert names.add("host6.example", [address])[address][:3] == ("host6.example", "host8.example", "host7.example")


async def test_tcp_queries_and_malformed_ones(resolving: Any) -> None:
    resolver, listener = resolving[0], socket.create_server(("127.0.0.1", 0))
    resolver.serves_ipv6 = True
    server, address = DnsServer([listener], resolver, Tasks("test")), listener.getsockname()
    reply = DNSRecord.parse(await exchange_tcp(*address, DNSRecord.question("api.virtual.consul", "AAAA").pack()))
    assert (reply.a.rtype, str(reply.a.rdata)) == (QTYPE.AAAA, "fd6c:6963:746f::f001:203")
    pointer_loop = b"\0\1\1\0\0\1" + bytes(6) + b"\xc0\x0c\0\1\0\1"
    assert (await exchange_tcp(*address, pointer_loop))[3] == RCODE.FORMERR
    for query in COSTLY_QUERIES.values():
        assert (await exchange_tcp(*address, query))[3] == RCODE.FORMERR
    assert await resolver.respond(bytes(reply.pack()), udp=True) == b"", "a response is never answered"
    await server.close()


def test_the_most_specific_destination_wins() -> None:
    config = Configuration()
    config.apply(SidecarUpdate(1, transparent=TransparentConfig(services=SERVICES)))
    hosts = "a.b.example.com", "www.example.com", "a.shop.example.com", "example.com", "badexample.com"
    expected = ["sites.virtual", "shop.virtual", "shop.virtual", "", ""]
    assert [config.destinations.for_host(host, 443) for host in hosts] == expected
    assert not config.destinations.for_host("www.example.com", 80)


@pytest.mark.parametrize(
    ("data", "host"),
    [
        (b"GET / HTTP/1.1\r\nAccept: */*\r\nHOST: Shop.Example.:8080\r\n\r\n", "shop.example"),
        (b"GET / HTTP/1.1\r\nHost: shop.exa", None),
        (b"GET / HTTP/1.1\r\nHost: 10.0.0.1\r\n\r\n", ""),
        (b"GET / HTTP/1.1\r\nHost: \x1b[2J\r\n\r\n", ""),
        (b"POST / HTTP/1.0\r\n\r\nHost: body.example\r\n", ""),
        (b"*1\r\n$4\r\nPING\r\n", ""),
    ],
)
def test_the_host_in_the_first_bytes(data: bytes, host: str | None) -> None:
    assert requested_host(data) == host


@given(st.sampled_from([b"", b"\x16\x03\x01", b"GET / HTTP/1.1\r\nHost:"]), st.binary(max_size=80))
def test_any_first_bytes_give_a_printable_host(start: bytes, rest: bytes) -> None:
    assert (requested_host(start + rest) or "").isprintable()


def test_an_address_has_a_fallback_only_while_both_have_the_same_names() -> None:
    names, v4, v6 = ResolvedNames(), bytes(4), bytes(16)
    names.add("www.example", [v4])
    assert names.others(v4) == []
    names.add("www.example", [v6])
    assert (names.others(v4), names.others(v6)) == ([v6], [v4])
    names.add("alias.example", [v4])
    assert (names.others(v4), names.others(v6)) == ([], [])
    names.add("alias.example", [v6])
    assert (names.others(v4), names.others(v6)) == ([v6], [v4])


def test_the_fallbacks_are_those_of_the_latest_response_in_every_worker() -> None:
    parent, worker = ResolvedNames(), ResolvedNames()
    first, second, third = (bytes((192, 0, 2, number)) for number in (1, 2, 3))
    for addresses in ([first, second], [first, second, third], [first, third]):
        worker.update(parent.add("db.example", addresses))
        assert parent.others(first) == worker.others(first) == addresses[1:]
    assert parent.add("db.example", [third, first]) == {}
