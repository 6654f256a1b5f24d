"""The resolver honours DNS TTLs, and falls back to other sources of names."""

import asyncio
import socket
from collections.abc import AsyncIterator
from functools import partial

import pycares
import pytest
from dnslib import AAAA, CNAME, QTYPE, RCODE, RR, A, DNSRecord

from proxy.clusters.external import addresses as host_addresses
from proxy.clusters.external.addresses import TTL_MAX_S, TTL_MIN_S, HostAddresses
from proxy.net import resolver
from proxy.net.resolver import NameNotFound, resolve_with_ttl
from proxy.net.tasks import Tasks
from proxy.net.tcp import Address


class NameServer(asyncio.DatagramProtocol):
    """Knows ``db.example``, by another name of it."""

    def __init__(self) -> None:
        self.ttl = 20
        self.questions = 0
        self.error = RCODE.NXDOMAIN

    def connection_made(self, transport: asyncio.DatagramTransport) -> None:  # type: ignore[override]
        self.transport = transport

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        asked = DNSRecord.parse(data)
        self.questions += 1
        reply = asked.reply()
        if str(asked.q.qname) == "db.example.":
            reply.add_answer(RR("db.example", QTYPE.CNAME, ttl=600, rdata=CNAME("db-1.example")))
            data_of = {QTYPE.A: A("192.0.2.7"), QTYPE.AAAA: AAAA("2001:db8::7")}[asked.q.qtype]
            reply.add_answer(RR("db-1.example", asked.q.qtype, ttl=self.ttl, rdata=data_of))
        else:
            reply.header.rcode = self.error
        self.transport.sendto(reply.pack(), addr)


@pytest.fixture
async def server(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[NameServer]:
    loop = asyncio.get_running_loop()
    transport, server = await loop.create_datagram_endpoint(NameServer, ("127.0.0.1", 0))
    at = "{}:{}".format(*transport.get_extra_info("sockname"))
    monkeypatch.setattr(pycares, "Channel", partial(pycares.Channel, servers=[at]))
    yield server
    transport.close()


async def test_addresses_carry_the_name_servers_ttl(server: NameServer) -> None:
    addresses, valid_s = await resolve_with_ttl("db.example", 5432)
    assert sorted(address for _, address in addresses) == [("192.0.2.7", 5432), ("2001:db8::7", 5432, 0, 0)]
    assert valid_s == 20


async def test_each_lookup_queries_the_name_server_despite_the_ttl(server: NameServer) -> None:
    await resolve_with_ttl("db.example", 5432)
    asked = server.questions
    await resolve_with_ttl("db.example", 5432)
    assert server.questions == 2 * asked


async def test_names_unknown_to_dns_fall_back_to_the_system_resolver(server: NameServer) -> None:
    addresses, valid_s = await resolve_with_ttl("localhost", 80)
    assert ("127.0.0.1", 80) in [address for _, address in addresses]
    assert valid_s == 0
    for unknown in ("nothing.invalid", "a" * 70, ""):
        with pytest.raises(OSError):
            await resolve_with_ttl(unknown, 80)


@pytest.mark.parametrize(("valid_s", "kept_s"), [(0.0, TTL_MIN_S), (20.0, 20.0), (86400.0, TTL_MAX_S)])
async def test_a_name_in_use_is_resolved_again_when_its_ttl_expires(
    monkeypatch: pytest.MonkeyPatch, valid_s: float, kept_s: float
) -> None:
    async def where(_: str, port: int) -> tuple[list[Address], float]:
        return [(socket.AF_INET, ("192.0.2.7", port))], valid_s

    monkeypatch.setattr(host_addresses, "resolve_with_ttl", where)
    tasks, loop = Tasks("test"), asyncio.get_running_loop()
    place = HostAddresses("db.example", 5432, tasks, frozenset)
    await place.resolve()
    await asyncio.sleep(0)
    place.tick(loop.time() + kept_s - 1)
    assert not len(tasks)
    place.tick(loop.time() + kept_s)
    assert len(tasks)
    await tasks.close()


async def test_nxdomain_is_distinguished_from_an_outage(server: NameServer, monkeypatch: pytest.MonkeyPatch) -> None:
    async def unknown(host: str, port: int) -> list[Address]:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    monkeypatch.setattr(resolver, "resolve", unknown)
    with pytest.raises(NameNotFound):
        await resolve_with_ttl("gone.example", 80)
    server.error = RCODE.SERVFAIL
    with pytest.raises(socket.gaierror):
        await resolve_with_ttl("gone.example", 80)


async def test_the_system_decides_on_addresses_without_a_ttl(
    server: NameServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Those of /etc/hosts have none, and c-ares merges the lines there."""
    own: list[Address] = [(socket.AF_INET, ("192.0.2.1", 80))]

    async def system(host: str, port: int) -> list[Address]:
        return own

    monkeypatch.setattr(resolver, "resolve", system)
    server.ttl = 0
    assert await resolve_with_ttl("db.example", 80) == (own, 0.0)
