"""Answers an app's DNS queries: mesh services locally, other mesh names by the agent, the rest by the host's servers.

Forwarded responses are returned unchanged, so truncation, EDNS and DNSSEC work as they do without a sidecar.
"""

from __future__ import annotations

import asyncio
import logging
import re
import secrets
import socket
import struct
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path

from dnslib import AAAA, CLASS, QTYPE, RCODE, RR, A, DNSError, DNSRecord

from proxy.config.configuration import Configuration
from proxy.logs.limited_log import BurstLog
from proxy.net.dns_exchange import HEADER_BYTES, exchange_tcp, exchange_udp
from raftstate.model.address import is_ip
from raftstate.model.redirection import RELAY_PRIORITY
from raftstate.model.transparent import MeshService, imported_name, ipv6_of

log = logging.getLogger("lictor.proxy")

RESOLV_CONF = Path("/etc/resolv.conf")
SERVER_TIMEOUT_S = 1.5
"""Three servers must fit into the 5 seconds for which glibc and musl wait."""
LAST_SERVER_TIMEOUT_S = 5.0
NAMESERVERS_MAX = 3
_MALFORMED = (DNSError, struct.error, ValueError, IndexError, KeyError, RecursionError)
_NAMESERVER = re.compile(r"^nameserver[ \t]+([^\s#;]+)", re.MULTILINE)
Server = tuple[str, int]


def host_nameservers() -> list[Server]:
    """Return the host's DNS servers. The file is read for each query, because DHCP clients and VPNs rewrite it."""
    try:
        hosts = _NAMESERVER.findall(RESOLV_CONF.read_text(errors="replace"))
    except OSError:
        hosts = []
    return [(host, 53) for host in hosts if is_ip(host.partition("%")[0])][:NAMESERVERS_MAX] or [("127.0.0.1", 53)]


class Resolver:
    """Turns queries into responses. ``on_resolved`` gets each forwarded name's addresses before the app does."""

    def __init__(
        self,
        config: Configuration,
        on_resolved: Callable[[str, list[bytes]], Awaitable[None]],
        nameservers: Callable[[], Sequence[Server]] = host_nameservers,
        query_agent: Callable[[bytes, bool], Awaitable[bytes]] | None = None,
    ) -> None:
        self._query_agent = query_agent
        self._config, self._on_resolved, self._nameservers = config, on_resolved, nameservers
        self.serves_ipv6 = False
        """Whether IPv6 connections are intercepted. If not, a service has no AAAA record."""
        self._log = BurstLog(log)

    async def respond(self, query: bytes, *, udp: bool) -> bytes:
        """Return the response to a query; empty if the message must be ignored."""
        if len(query) < HEADER_BYTES or query[2] & 0x80:
            return b""
        try:
            request = DNSRecord.parse(query)
            (question,) = request.questions
        except _MALFORMED:
            return query[:2] + bytes((0x80 | query[2] & 0x79, RCODE.FORMERR)) + bytes(8)
        if request.header.opcode:
            return _reply(request, RCODE.NOTIMP)
        settings = self._config.destinations.config
        name = b".".join(question.qname.label).decode("ascii", "replace").lower()
        domain = next((item for item in settings.domains if f".{name}".endswith(f".{item}")), "")
        if domain:
            key, lookup = self._lookup(name.removesuffix(domain).rstrip("."))
            if lookup == "virtual" or (lookup == "service" and question.qtype != QTYPE.SRV):
                service = self._config.destinations.services.get(key)
                if service is None and self._config.destinations.is_restricted(key):
                    return _reply(request, RCODE.NXDOMAIN)  # the agent's DNS token might reveal its real address
                if service and question.qclass == CLASS.IN and (lookup == "virtual" or not service.outside_mesh):
                    return self._virtual_address(request, service)
            servers = [settings.agent_dns] if settings.agent_dns else []
        elif any(f".{kind}.{item}." in name for item in settings.domains for kind in ("service", "virtual")):
            # A search domain was appended. The host's servers might be slow, or answer with a wildcard record.
            return _reply(request, RCODE.NXDOMAIN)
        else:
            servers = list(self._nameservers())
        response = await self._forward(query, servers, udp=udp)
        if domain and self._query_agent is not None and response and response[3] & 0xF == RCODE.NXDOMAIN:
            # The agent's DNS token may lack permissions that the sidecar's token has.
            response = await self._query_agent(query, udp) or response
        if not response:
            return _reply(request, RCODE.SERVFAIL)
        if question.qtype in (QTYPE.A, QTYPE.AAAA):
            await self._on_resolved(name, _addresses_in(response))
        return response

    def _lookup(self, name: str) -> tuple[str, str]:
        """Return the service's key and the lookup type in a name without the domain."""
        if self._config.self is not None:
            name = name.removesuffix(f".{self._config.self.datacenter.lower()}")
        if imported := imported_name(name.split(".")):
            return imported, "virtual"
        key, _, lookup = name.rpartition(".")
        return key, lookup

    def _virtual_address(self, request: DNSRecord, service: MeshService) -> bytes:
        name, kind, records = request.q.qname, request.q.qtype, []
        if kind in (QTYPE.A, QTYPE.ANY):
            records.append(RR(name, QTYPE.A, rdata=A(service.address)))
        if kind in (QTYPE.AAAA, QTYPE.ANY) and self.serves_ipv6:
            records.append(RR(name, QTYPE.AAAA, rdata=AAAA(ipv6_of(service.address))))
        return _reply(request, RCODE.NOERROR, records)

    async def _forward(self, query: bytes, servers: Sequence[Server], *, udp: bool) -> bytes:
        """Return the first definite response, else the last failure that a server sent, else nothing."""
        response = b""
        for number, (host, port) in enumerate(servers, 1):
            message = secrets.token_bytes(2) + query[2:]  # the app's ID may be predictable
            try:
                async with asyncio.timeout(SERVER_TIMEOUT_S if number < len(servers) else LAST_SERVER_TIMEOUT_S):
                    reply = await (_query_udp(host, port, message) if udp else exchange_tcp(host, port, message))
            except (OSError, asyncio.IncompleteReadError) as error:
                self._log.warning(f"DNS server {host} port {port} does not respond: {str(error) or 'timeout'}")
                continue
            response = query[:2] + reply[2:]
            if reply[3] & 0xF not in (RCODE.SERVFAIL, RCODE.REFUSED, RCODE.NOTIMP):
                break
        return response


async def _query_udp(host: str, port: int, query: bytes) -> bytes:
    family, _, _, _, address = socket.getaddrinfo(host, port, flags=socket.AI_NUMERICHOST)[0]
    with socket.socket(family, socket.SOCK_DGRAM) as sock:
        sock.setblocking(False)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, RELAY_PRIORITY)
        sock.connect(address)
        return await exchange_udp(sock, query)


def _reply(request: DNSRecord, rcode: int, records: Sequence[RR] = ()) -> bytes:
    reply = request.reply(ra=1, aa=int(rcode in (RCODE.NOERROR, RCODE.NXDOMAIN)))
    reply.header.rcode, reply.header.ad, reply.header.tc = rcode, 0, 0
    reply.add_answer(*records)
    try:
        return bytes(reply.pack())
    except _MALFORMED:  # dnslib parses names that are too long to be written
        return b""


def _addresses_in(response: bytes) -> list[bytes]:
    try:
        records = DNSRecord.parse(response).rr
        return [bytes(item.rdata.data) for item in records if item.rtype in (QTYPE.A, QTYPE.AAAA) and item.rdata]
    except _MALFORMED:
        return []
