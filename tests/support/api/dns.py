"""A DNS server on a local backend, and questions to it."""

import asyncio
import socket
import struct
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from dnslib import EDNS0, DNSRecord

from node.api.dns.server import DnsServer
from node.backend.interface import QueryResult
from node.config.settings import DnsSettings
from tests.support.api.http_api import Node, serving
from tests.support.api.sidecar_cache import Servers
from tests.support.promises import PATIENCE_S


@asynccontextmanager
async def resolving(directory: Path, settings: DnsSettings | None = None) -> AsyncIterator[tuple[Node, DnsServer]]:
    async with serving(directory) as node:
        dns = DnsServer(node.backend, node.agent, settings=settings)
        await dns.start("127.0.0.1", 0)
        try:
            yield node, dns
        finally:
            await dns.stop()


async def ask(dns: DnsServer, name: str, kind: str = "A", *, udp: bool = True, edns: int = 0) -> DNSRecord:
    question = DNSRecord.question(name, kind)
    if edns:
        question.add_ar(EDNS0(udp_len=edns))
    loop = asyncio.get_running_loop()
    if udp:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            client.setblocking(False)
            await loop.sock_connect(client, ("127.0.0.1", dns.port))
            await loop.sock_sendall(client, bytes(question.pack()))
            async with asyncio.timeout(PATIENCE_S):
                return DNSRecord.parse(await loop.sock_recv(client, 65535))
    reader, writer = await asyncio.open_connection("127.0.0.1", dns.port)
    data = bytes(question.pack())
    writer.write(struct.pack("!H", len(data)) + data)
    (length,) = struct.unpack("!H", await reader.readexactly(2))
    reply = DNSRecord.parse(await reader.readexactly(length))
    writer.close()
    await writer.wait_closed()
    return reply


def values(reply: DNSRecord) -> list[str]:
    return sorted(str(record.rdata) for record in reply.rr)


async def settle(node: Node, dns: DnsServer, name: str, count: int) -> DNSRecord:
    """Ask until the view shows what was registered."""
    async with asyncio.timeout(PATIENCE_S):
        while len((reply := await ask(dns, name, edns=4096)).rr) != count:
            pass
        return reply


RULES = """
node_prefix "" { policy = "read" }
service_prefix "" { policy = "read" }
service "hidden" { policy = "deny" }
"""


class LostServers(Servers):
    """While they are stopped, tokens cannot be looked up either."""

    def query_now(self, *args: Any) -> QueryResult | None:
        return None if self.away else super().query_now(*args)

    async def query(self, *args: Any, **options: Any) -> QueryResult:
        if self.away:
            raise self.away
        return await super().query(*args, **options)
