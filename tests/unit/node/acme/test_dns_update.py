"""Dynamic updates (RFC 2136) that publish the TXT records of DNS-01 challenges."""

from __future__ import annotations

import asyncio
from contextlib import closing

import dns.message
import dns.rrset
import dns.tsig
import pytest

from node.acme.dns_challenge import PRESENT, update
from raftstate.chain.kinds.acme_dns import DynamicUpdate

SECRET = "c2VjcmV0"


def soa(zone: str) -> dns.rrset.RRset:
    return dns.rrset.from_text(zone, 60, "IN", "SOA", "ns. admin. 1 60 60 60 60")


@pytest.mark.parametrize("target_zone", [None, "other.example."])
async def test_the_zone_is_found_below_a_wildcard_cname(target_zone: str | None) -> None:
    zones = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            size = int.from_bytes(await reader.readexactly(2))
            message = dns.message.from_wire(await reader.readexactly(size), keyring=dns.tsig.Key("acme", SECRET))
            response, name = dns.message.make_response(message), message.question[0].name.to_text()
            if message.had_tsig:
                zones.append(name)
            elif name.endswith(".apps.shop.example."):
                response.answer.append(dns.rrset.from_text(name, 60, "IN", "CNAME", "lb.other.example."))
                if target_zone:
                    response.authority.append(soa(target_zone))
            else:
                response.authority.append(soa("shop.example."))
            writer.write(response.to_wire(prepend_length=True))

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        settings = DynamicUpdate(server=f"127.0.0.1:{server.sockets[0].getsockname()[1]}", key_name="acme")
        await update(settings, SECRET, PRESENT, "_acme-challenge.eu.apps.shop.example.", "value")
    assert zones == ["shop.example."]
