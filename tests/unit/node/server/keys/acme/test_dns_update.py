"""Dynamic updates (RFC 2136) that publish the TXT records of DNS-01 challenges."""

import asyncio
from collections.abc import Callable
from contextlib import closing

import dns.message
import dns.opcode
import dns.rcode
import dns.rrset
import dns.tsig
import pytest

from node.server.keys.acme.dns_challenge import PRESENT, update
from node.server.keys.acme.schedule import OrderError
from raftstate.entries.kinds.acme_dns import DynamicUpdate

SECRET = "c2VjcmV0"


def soa(zone: str) -> dns.rrset.RRset:
    return dns.rrset.from_text(zone, 60, "IN", "SOA", "ns. admin. 1 60 60 60 60")


async def updated_zones(
    name: str, respond: Callable[[dns.message.Message, dns.message.Message], None], zone: str = ""
) -> list[str]:
    """Publish a record at a server whose responses to queries are filled in by ``respond(query, response)``."""
    zones = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            size = int.from_bytes(await reader.readexactly(2))
            message = dns.message.from_wire(await reader.readexactly(size), keyring=dns.tsig.Key("acme", SECRET))
            response = dns.message.make_response(message)
            if message.opcode() == dns.opcode.UPDATE:
                zones.append(message.question[0].name.to_text())
            else:
                respond(message, response)
            writer.write(response.to_wire(prepend_length=True))

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        settings = DynamicUpdate(server=f"127.0.0.1:{server.sockets[0].getsockname()[1]}", key_name="acme", zone=zone)
        await update(settings, SECRET, PRESENT, name, "value")
    return zones


def refuse(query: dns.message.Message, response: dns.message.Message) -> None:
    response.set_rcode(dns.rcode.REFUSED)


@pytest.mark.parametrize("target_zone", [None, "other.example."])
async def test_the_zone_is_found_below_a_wildcard_cname(target_zone: str | None) -> None:
    def respond(query: dns.message.Message, response: dns.message.Message) -> None:
        name = query.question[0].name.to_text()
        if name.endswith(".apps.shop.example."):
            response.answer.append(dns.rrset.from_text(name, 60, "IN", "CNAME", "lb.other.example."))
            if target_zone:
                response.authority.append(soa(target_zone))
        else:
            response.authority.append(soa("shop.example."))

    assert await updated_zones("_acme-challenge.eu.apps.shop.example.", respond) == ["shop.example."]


async def test_a_zone_that_is_visible_only_with_the_key_is_found() -> None:
    def respond(query: dns.message.Message, response: dns.message.Message) -> None:
        if query.had_tsig:
            response.authority.append(soa("shop.example."))
        else:
            refuse(query, response)

    assert await updated_zones("_acme-challenge.shop.example.", respond) == ["shop.example."]


async def test_the_error_names_the_response_code_of_the_zone_query() -> None:
    with pytest.raises(OrderError, match=r"no zone for that name \(REFUSED\)"):
        await updated_zones("_acme-challenge.shop.example.", refuse)


async def test_the_error_names_a_delegation_to_another_server() -> None:
    def respond(query: dns.message.Message, response: dns.message.Message) -> None:
        response.authority.append(dns.rrset.from_text("eu.shop.example.", 60, "IN", "NS", "ns.eu.example."))

    with pytest.raises(OrderError, match=r"eu\.shop\.example\. is delegated to ns\.eu\.example\."):
        await updated_zones("_acme-challenge.eu.shop.example.", respond)


async def test_a_name_must_be_in_the_configured_zone() -> None:
    assert await updated_zones("_acme-challenge.shop.example.", refuse, "SHOP.example") == ["SHOP.example."]
    with pytest.raises(OrderError, match=r"not in the zone shop\.example"):
        await updated_zones("_acme-challenge.myshop.example.", refuse, "shop.example")
