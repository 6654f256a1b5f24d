"""Answers an app's DNS queries: mesh services locally, other mesh names by the agent, the rest by the host's servers.

No name of a mesh service resolves to a real address. Other responses are returned unchanged, so truncation, EDNS and
DNSSEC work as they do without a sidecar.

A service without an IPv6 address gets an empty response to an AAAA query. musl would apply NXDOMAIN to the A query
too. If the agent's DNS port responds with NXDOMAIN, the query is repeated over HTTP with the sidecar's own ACL token.
"""

import asyncio
import logging
import secrets
import socket
import struct
import time
from collections.abc import Awaitable, Callable, Sequence

from dnslib import AAAA, CLASS, QTYPE, RCODE, RR, A, DNSError, DNSLabel, DNSQuestion, DNSRecord

from proxy.config.configuration import Configuration
from proxy.dns.nameservers import Server, host_nameservers
from proxy.logs.limited_log import BurstLog
from proxy.net.dns_exchange import HEADER_BYTES, exchange_tcp, exchange_udp
from proxy.net.dns_query import parse_query
from proxy.telemetry.failing_targets import FailingTargets
from raftstate.model.proxy.observations import LOOKUP_FAILED, UNKNOWN_MESH_NAME, UNKNOWN_NAME
from raftstate.model.proxy.redirection import RELAY_PRIORITY
from raftstate.model.proxy.transparent import (
    DnsMessage,
    alias_address,
    ipv6_of,
    is_virtual,
    named_virtual_address,
    upstream_name,
)
from raftstate.model.rows.dns_name import CONNECT, QUERY, SERVICE, VIRTUAL, DnsName, parse_name, split_domain
from raftstate.model.rows.ports import port_name_problem

log = logging.getLogger("lictor.proxy")

SERVER_TIMEOUT_S = 1.5
"""Three servers must fit into the 5 seconds for which glibc and musl wait."""
LAST_SERVER_TIMEOUT_S = 5.0
_MALFORMED = (DNSError, struct.error, ValueError, IndexError, KeyError, RecursionError)


class Resolver:
    """Turns queries into responses. ``on_resolved`` gets the addresses of each name or upstream before the app."""

    def __init__(
        self,
        config: Configuration,
        on_resolved: Callable[[str, list[bytes]], Awaitable[None]],
        nameservers: Callable[[], Sequence[Server]] = host_nameservers,
        query_agent: Callable[[bytes, bool], Awaitable[DnsMessage]] | None = None,
        failing: FailingTargets | None = None,
    ) -> None:
        self._query_agent = query_agent
        self.failing = failing or FailingTargets()
        """The names that do not resolve."""
        self._config, self._on_resolved, self._nameservers = config, on_resolved, nameservers
        self.serves_ipv6 = False
        """Whether IPv6 connections are intercepted. If not, a service has no AAAA record."""
        self._log = BurstLog(log)

    async def respond(self, query: bytes, *, udp: bool) -> bytes:
        """Return the response to a query; empty if the message must be ignored."""
        if len(query) < HEADER_BYTES or query[2] & 0x80:
            return b""
        try:
            request = parse_query(query)
            (question,) = request.questions
        except _MALFORMED:
            return query[:2] + bytes((0x80 | query[2] & 0x79, RCODE.FORMERR)) + bytes(8)
        if request.header.opcode:
            return _reply(request, RCODE.NOTIMP)
        response = await self._resolve(request, query, udp=udp)
        if response and question.qtype in (QTYPE.A, QTYPE.AAAA):
            self._record(_text(question.qname), response[3] & 0xF)
        return response

    def _record(self, host: str, rcode: int) -> None:
        """Record an outcome by the name's first label, because a client tries each of its search domains."""
        key = host.partition(".")[0]
        if rcode == RCODE.NOERROR:
            self.failing.succeeded(key)
            return
        _, domain = split_domain(host, self._config.destinations.config.domains)
        reason = LOOKUP_FAILED if rcode != RCODE.NXDOMAIN else UNKNOWN_MESH_NAME if domain else UNKNOWN_NAME
        printable = host.encode("unicode_escape").decode()
        self.failing.failed(key, printable, reason, time.time(), str(RCODE.get(rcode)))

    async def _resolve(self, request: DNSRecord, query: bytes, *, udp: bool) -> bytes:
        question = request.q
        settings, host = self._config.destinations.config, _text(question.qname)
        labels, domain = split_domain(host, settings.domains)
        name = self._parse(labels, srv=question.qtype == QTYPE.SRV) if domain else None
        if name is not None and (response := self._from_table(request, name)) is not None:
            return response
        if name is not None and (upstream := self._imported_port(name)):
            await self._on_resolved(upstream, [socket.inet_aton(alias_address(upstream))])
            return self._virtual_address(request, alias_address(upstream), with_ipv6=False)
        if name is not None and self._may_be_in_mesh(name):
            response = await self._from_agent(query, name, udp=udp)
        elif domain:
            response = await self._forward(query, [settings.agent_dns] if settings.agent_dns else [], udp=udp)
            if not settings.agent_dns or (response and response[3] & 0xF == RCODE.NXDOMAIN):
                # A pod cannot reach the agent's DNS port, and its DNS token may lack the sidecar's permissions.
                response = await self._from_agent(query, None, udp=udp) or response
        elif self._has_search_domain(host):
            return _reply(request, RCODE.NXDOMAIN)  # the host's servers might be slow, or have a wildcard record
        else:
            response = await self._forward(query, self._nameservers(), udp=udp)
        if not response:
            return _reply(request, RCODE.SERVFAIL)
        if question.qtype in (QTYPE.A, QTYPE.AAAA):
            records = _records(response)
            if (redirected := await self._follow_cname(request, records, udp=udp)) is not None:
                return redirected
            if name is None or name.lookup == VIRTUAL or not any(map(is_virtual, _addresses(records))):
                await self._on_resolved(host, _addresses(records))  # an alias is known by its upstream instead
        return response

    def _parse(self, labels: Sequence[str], *, srv: bool = False) -> DnsName | None:
        """Return the meaning of a name without its domain; None unless it can lead to a service's instances."""
        name = parse_name(labels, self._config.self.datacenter if self._config.self is not None else "", srv=srv)
        return name if name is not None and name.lookup in (SERVICE, CONNECT, VIRTUAL, QUERY) else None

    def _from_table(self, request: DNSRecord, name: DnsName) -> bytes | None:
        """Respond to a query for a service as a whole, which works without the agent."""
        destinations = self._config.destinations
        if name.lookup != VIRTUAL and (name.lookup == QUERY or name.cluster or request.q.qtype == QTYPE.SRV):
            return None
        key = f"{name.tag}.{name.key}" if name.tag else name.key  # a service's name may contain dots
        service = destinations.services.get(key)
        address = service.address if service is not None else ""
        if name.port or (service is None and name.lookup == VIRTUAL):
            service, address = named_virtual_address(
                destinations.services, f"{name.port}.{key}" if name.port else key
            )
        if service is None and destinations.is_restricted(key):
            return _reply(request, RCODE.NXDOMAIN)  # the agent's DNS token might reveal its real address
        if (
            service is not None
            and request.q.qclass == CLASS.IN
            and (name.lookup == VIRTUAL or not service.outside_mesh)
        ):
            return self._virtual_address(request, address)
        return None

    def _imported_port(self, name: DnsName) -> str:
        """Return the upstream for ``PORT.NAME.virtual.PEER``. Whether the port exists is known only on a call."""
        port, _, key = name.key.partition(".")
        service = self._config.destinations.services.get(key) if name.lookup == VIRTUAL else None
        is_imported = service is not None and service.imported and not port_name_problem(port)
        return upstream_name(service.name, port=port) if service is not None and is_imported else ""

    def _may_be_in_mesh(self, name: DnsName) -> bool:
        """Only the agent knows what a prepared query returns, and which services of other clusters have sidecars."""
        return name.lookup != VIRTUAL and (name.lookup == QUERY or bool(name.cluster) or self._is_in_mesh(name))

    def _is_in_mesh(self, name: DnsName) -> bool:
        """Whether a name is known to belong to a local service with sidecars, or to one that is restricted."""
        if name.lookup == QUERY or name.cluster:
            return False
        service = self._config.destinations.services.get(name.key)
        return self._config.destinations.is_restricted(name.key) if service is None else service.had_sidecars

    async def _from_agent(self, query: bytes, name: DnsName | None, *, udp: bool) -> bytes:
        """Return the agent's response, in which the instances of mesh services have aliases; empty on failure."""
        response = await self._query_agent(query, udp) if self._query_agent is not None else DnsMessage()
        if response.upstreams is None:
            return b""
        for upstream in response.upstreams:
            if (address := socket.inet_aton(alias_address(upstream))) in response.message:
                if address in self._config.destinations.by_address:
                    self._log.warning(f"cannot resolve {upstream}: its alias is the virtual address of a service")
                    return b""
                await self._on_resolved(upstream, [address])
        return response.message

    async def _follow_cname(self, request: DNSRecord, records: list[RR], *, udp: bool) -> bytes | None:
        """If another server has followed a CNAME to a mesh service, return a response without its real addresses."""
        cnames = [record for record in records if record.rtype == QTYPE.CNAME and record.rdata]
        for count, record in enumerate(cnames, 1):
            labels, domain = split_domain(_text(record.rdata.label), self._config.destinations.config.domains)
            if domain and (name := self._parse(labels)) is not None and self._is_in_mesh(name):
                target = DNSRecord(q=DNSQuestion(record.rdata.label, request.q.qtype))
                response = self._from_table(target, name)
                if response is None:
                    response = await self._from_agent(bytes(target.pack()), name, udp=udp)
                rcode = response[3] & 0xF if response else RCODE.SERVFAIL
                return _reply(request, rcode, [*cnames[:count], *_records(response)])
        return None

    def _has_search_domain(self, host: str) -> bool:
        """Whether a host outside the mesh's domains is a mesh name to which a search domain was appended."""
        for domain in self._config.destinations.config.domains:
            start, found, _ = host.partition(f".{domain}.")
            name = self._parse(start.split(".")) if found else None
            if name is not None and (start.endswith((f".{SERVICE}", f".{VIRTUAL}")) or self._is_in_mesh(name)):
                return True
        return False

    def _virtual_address(self, request: DNSRecord, address: str, *, with_ipv6: bool = True) -> bytes:
        name, kind, records = request.q.qname, request.q.qtype, []
        if kind in (QTYPE.A, QTYPE.ANY):
            records.append(RR(name, QTYPE.A, rdata=A(address)))
        if kind in (QTYPE.AAAA, QTYPE.ANY) and self.serves_ipv6 and with_ipv6:
            records.append(RR(name, QTYPE.AAAA, rdata=AAAA(ipv6_of(address))))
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


def _text(name: DNSLabel) -> str:
    return b".".join(name.label).decode("ascii", "replace").lower()


def _records(response: bytes) -> list[RR]:
    try:
        return list(DNSRecord.parse(response).rr)
    except _MALFORMED:
        return []


def _addresses(records: Sequence[RR]) -> list[bytes]:
    return [bytes(item.rdata.data) for item in records if item.rtype in (QTYPE.A, QTYPE.AAAA) and item.rdata]
