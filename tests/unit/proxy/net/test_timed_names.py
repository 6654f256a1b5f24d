"""How long the addresses of a name are valid, as its name server says; and other ways to know a name."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import AsyncIterator
from functools import partial

import pycares
import pytest
from dnslib import AAAA, CNAME, QTYPE, RR, A, DNSRecord

from proxy.clusters.external import addresses as outside_names
from proxy.clusters.external.addresses import KEPT_S_MAX, KEPT_S_MIN, HostAddresses
from proxy.net.tasks import Tasks
from proxy.net.tcp import Address
from proxy.net.timed_names import resolve_for


class NameServer(asyncio.DatagramProtocol):
    """Knows ``db.example``, by another name of it."""

    def __init__(self) -> None:
        self.ttl = 20
        self.questions = 0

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
            reply.header.rcode = 3
        self.transport.sendto(reply.pack(), addr)


@pytest.fixture
async def server(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[NameServer]:
    loop = asyncio.get_running_loop()
    transport, server = await loop.create_datagram_endpoint(NameServer, ("127.0.0.1", 0))
    at = "{}:{}".format(*transport.get_extra_info("sockname"))
    monkeypatch.setattr(pycares, "Channel", partial(pycares.Channel, servers=[at]))
    yield server
    transport.close()


async def test_addresses_come_with_the_time_that_the_name_server_says(server: NameServer) -> None:
    addresses, valid_s = await resolve_for("db.example", 5432)
    assert sorted(address for _, address in addresses) == [("192.0.2.7", 5432), ("2001:db8::7", 5432, 0, 0)]
    assert valid_s == 20


async def test_a_name_is_asked_for_anew_although_its_time_is_not_over(server: NameServer) -> None:
    await resolve_for("db.example", 5432)
    asked = server.questions
    await resolve_for("db.example", 5432)
    assert server.questions == 2 * asked


async def test_names_that_no_name_server_knows_are_asked_of_the_system(server: NameServer) -> None:
    addresses, valid_s = await resolve_for("localhost", 80)
    assert ("127.0.0.1", 80) in [address for _, address in addresses]
    assert valid_s == 0
    for unknown in ("nothing.invalid", "a" * 70, ""):
        with pytest.raises(OSError):
            await resolve_for(unknown, 80)


@pytest.mark.parametrize(("valid_s", "kept_s"), [(0.0, KEPT_S_MIN), (20.0, 20.0), (86400.0, KEPT_S_MAX)])
async def test_a_name_that_is_used_is_resolved_again_when_its_time_is_over(
    monkeypatch: pytest.MonkeyPatch, valid_s: float, kept_s: float
) -> None:
    async def where(_: str, port: int) -> tuple[list[Address], float]:
        return [(socket.AF_INET, ("192.0.2.7", port))], valid_s

    monkeypatch.setattr(outside_names, "resolve_for", where)
    tasks, loop = Tasks("test"), asyncio.get_running_loop()
    place = HostAddresses("db.example", 5432, tasks, frozenset)
    await place.addresses()
    await asyncio.sleep(0)
    place.tick(loop.time() + kept_s - 1)
    assert not len(tasks)
    place.tick(loop.time() + kept_s)
    assert len(tasks)
    await tasks.close()
