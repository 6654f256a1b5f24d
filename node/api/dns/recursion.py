"""Forwards queries for other domains to the configured DNS servers (Consul's ``recursors``)."""

import asyncio
import logging
import random
import secrets
from collections.abc import Sequence

from dnslib import QTYPE, RCODE, DNSLabel, DNSQuestion, DNSRecord

from node.api.dns.message import Address, addresses_in
from node.api.dns.response_cache import always_stale, depend_on
from node.host.datagrams import connect_udp
from proxy.net.dns_exchange import exchange_tcp, exchange_udp
from raftstate.model.values.address import split_host_port

log = logging.getLogger("lictor.dns")
DNS_PORT = 53


class Recursors:
    """Queries other DNS servers in turn, until one gives a definite answer."""

    def __init__(self, servers: Sequence[str], timeout_s: float, strategy: str = "sequential") -> None:
        self._servers = [split_host_port(server, DNS_PORT) for server in servers]
        self._timeout_s = timeout_s
        self._is_random = strategy == "random"

    async def forward(self, request: DNSRecord, *, udp: bool) -> bytes | None:
        """Return a recursor's reply with the client's request ID; None if every recursor fails or refuses."""
        depend_on(always_stale)
        data = bytes(request.pack())
        # Use a fresh ID, so that knowing the client's ID is not enough to forge the reply.
        query_id = secrets.token_bytes(2)
        servers = random.sample(self._servers, len(self._servers)) if self._is_random else self._servers
        for host, port in servers:
            try:
                async with asyncio.timeout(self._timeout_s):
                    query = _query_udp if udp else exchange_tcp
                    reply = await query(host, port, query_id + data[2:])
            except (OSError, TimeoutError, asyncio.IncompleteReadError) as error:
                log.warning("DNS server %s does not reply: %s", host, error or "timeout")
                continue
            if (rcode := reply[3] & 0xF) in (RCODE.NOERROR, RCODE.NXDOMAIN):
                return data[:2] + reply[2:]
            log.info("DNS server %s does not resolve %s: %s", host, request.q.qname, RCODE.get(rcode))
        return None

    async def addresses(self, name: DNSLabel) -> list[Address]:
        """Return a host's IPv4 and IPv6 addresses."""
        ipv4, ipv6 = await asyncio.gather(self._addresses(name, QTYPE.A), self._addresses(name, QTYPE.AAAA))
        return ipv4 + ipv6

    async def _addresses(self, name: DNSLabel, kind: int) -> list[Address]:
        request = DNSRecord(q=DNSQuestion(name, kind))
        request.header.rd = 1
        reply = await self.forward(request, udp=True)
        return addresses_in(reply) if reply is not None else []


async def _query_udp(host: str, port: int, data: bytes) -> bytes:
    with await connect_udp(host, port) as sock:
        return await exchange_udp(sock, data)
