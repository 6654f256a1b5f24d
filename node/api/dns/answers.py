"""Resolves names in the mesh's domains to DNS records.

Source: Consul's "DNS" pages and the behaviour of its agent; RFC 1035 (messages), RFC 1464 (attributes in TXT
records), RFC 2308 (negative answers), RFC 2782 (SRV).
"""

import ipaddress
import itertools
import struct
from collections.abc import Callable, Iterable

from dnslib import CLASS, QTYPE, RCODE, DNSLabel, DNSQuestion, DNSRecord

from node.api.dns.aliases import instance_aliases, service_alias
from node.api.dns.directory import Directory, ViewDirectory
from node.api.dns.dual_stack import by_family
from node.api.dns.edns import UDP_PLAIN_MAX
from node.api.dns.instances import Instances, address_of
from node.api.dns.message import (
    QUESTION_NAME,
    Address,
    Reply,
    addresses_in,
    character_strings,
    host_labels,
    wire_name,
)
from node.api.dns.recursion import Recursors
from node.api.dns.response_cache import rebuild_with
from node.config.settings import DnsSettings
from node.errors import NoPath
from raftstate.model.proxy.transparent import ipv6_of
from raftstate.model.rows.dns_name import (
    ADDR,
    BUILTIN_DOMAINS,
    CONNECT,
    GATEWAY_LOOKUPS,
    LOOKUPS,
    NODE,
    QUERY,
    VIRTUAL,
    DnsName,
    parse_name,
    split_domain,
)
from raftstate.model.values.clusters import cluster_of, peer_of, qualified_name
from raftstate.model.values.durations import parse_duration_s
lazy from node.api.dns.datacenters import OtherDatacenters

NAME_SERVERS_MAX = 3
CNAMES_MAX = 3
"""The maximum length of a CNAME chain."""
_ANY_CLASS = 255
_ANY_TYPE = int(QTYPE.ANY)


def served_domains(configured: Iterable[str]) -> tuple[str, ...]:
    """Return the configured and built-in domains, the longest first."""
    domains = {*filter(None, (domain.strip(".").lower() for domain in configured)), *BUILTIN_DOMAINS}
    return tuple(sorted(domains, key=lambda item: (-len(item), item)))


class Zone:
    """Answers queries for the names of all datacenters, under several domains."""

    def __init__(
        self,
        directory: ViewDirectory,
        datacenter: str,
        domains: Iterable[str],
        *,
        node: str = "",
        settings: DnsSettings | None = None,
        resolver: Recursors | None = None,
        others: Callable[[], OtherDatacenters] | None = None,
    ) -> None:
        self._others = others
        self._directory = directory
        self._datacenter = datacenter.lower()
        self._node_name = node
        self._settings = settings or DnsSettings()
        self._resolver = resolver
        custom_domains = [domain.strip(".").lower() for domain in domains if domain.strip(".")]
        self.domain = (custom_domains or list(BUILTIN_DOMAINS))[0]
        """The domain used in our own records when the query does not include one."""
        self.domains = served_domains(custom_domains)

    async def answer(
        self,
        request: DNSRecord,
        *,
        udp: bool,
        cname_depth: int = 0,
        client: str = "",
        upstreams: set[str] | None = None,
    ) -> bytes:
        """Return the reply to a request, within the size limit of its transport.

        ``cname_depth`` is the number of CNAMEs followed so far. ``client`` is the client's address. With
        ``upstreams``, mesh services resolve to aliases (`node.api.dns.aliases`), whose upstreams are added to that
        set.
        """
        reply = Reply(request, udp=udp, recursion_available=self._resolver is not None)
        edns = reply.edns
        if edns.rcode:
            reply.rcode = edns.rcode
            return reply.pack()
        if request.header.opcode != 0 or len(request.questions) != 1:
            reply.rcode = RCODE.NOTIMP if request.header.opcode else RCODE.FORMERR
            return reply.pack()
        if request.q.qclass not in (CLASS.IN, _ANY_CLASS):
            reply.rcode = RCODE.REFUSED
            return reply.pack()
        name = str(request.q.qname).rstrip(".").lower()
        if name.endswith((".in-addr.arpa", ".ip6.arpa")):
            return await self._reverse(reply, request, name, udp=udp)
        labels, domain = split_domain(name, self.domains)
        if not domain:
            return await self._recurse(reply, request, udp=udp)
        reply.authoritative = True
        if request.q.qtype == QTYPE.AXFR:
            reply.rcode = RCODE.NOTIMP
            return reply.pack()
        limit_answers = udp and edns.udp_bytes_max <= UDP_PLAIN_MAX
        question = _Question(reply, request.q.qtype, domain, limit_answers, cname_depth, edns.client or client)
        question.upstreams = upstreams
        if not labels:
            exists = await self._apex(question)
        elif question.kind in (QTYPE.SOA, QTYPE.NS) and _is_subdomain(labels):
            exists = True  # resolvers that minimize query names (RFC 9156) may stop at an NXDOMAIN
        else:
            parsed = parse_name(labels, self._datacenter, srv=question.kind == QTYPE.SRV)
            exists = parsed is not None and await self._lookup(question, parsed)
        if not reply.answer_count and not reply.truncated:
            reply.rcode = RCODE.NOERROR if exists else RCODE.NXDOMAIN
            self._add_negative_soa(reply, domain)
        return reply.pack()

    def _add_negative_soa(self, reply: Reply, domain: str) -> None:
        """Tell resolvers how long to cache a reply without answers. They use the lower of both values (RFC 2308)."""
        ttl_s = self._settings.soa_min_ttl
        reply.authority(wire_name(domain), QTYPE.SOA, _soa(domain, self._settings), ttl_s)

    async def _recurse(self, reply: Reply, request: DNSRecord, *, udp: bool) -> bytes:
        """Reply for a name outside our domains, using a recursor if one is configured."""
        if self._resolver is None:
            reply.rcode = RCODE.REFUSED
            return reply.pack()
        response = await self._resolver.forward(request, udp=udp)
        if response is None:
            reply.rcode = RCODE.SERVFAIL
            return reply.pack()
        return response

    async def _apex(self, question: _Question) -> bool:
        kind = question.kind
        domain = question.domain
        reply = question.reply
        if kind in (QTYPE.SOA, QTYPE.ANY):
            ttl_s = self._settings.soa_min_ttl
            reply.answer(QTYPE.SOA, _soa(domain, self._settings), ttl_s)
        if kind in (QTYPE.NS, QTYPE.ANY):
            await self._name_servers(reply, domain)
        return True

    async def _name_servers(self, reply: Reply, domain: str) -> None:
        """Answer with some of the servers, or with this node if none is known."""
        servers = await self._directory.instances("consul", "", connect=False)
        ttl_s = int(self._settings.node_ttl_s)
        for server in itertools.islice(servers.endpoints(), NAME_SERVERS_MAX):
            name = server.name if server.absolute else server.name + wire_name(domain)
            reply.answer(QTYPE.NS, name, ttl_s)
            if not server.absolute:
                reply.additional(name, server.address.kind, server.address.data, ttl_s)
        if not servers:
            reply.answer(QTYPE.NS, wire_name(f"{self._node_name}.node.{self._datacenter}.{domain}"), ttl_s)

    async def _lookup(self, question: _Question, name: DnsName) -> bool:
        """Answer for a name; return whether it exists."""
        if name.lookup == ADDR:
            return self._hex_address(question, name.name)
        if name.lookup == VIRTUAL:
            return await self._virtual(question, name.key)
        if (directory := await self._directory_of(name.cluster)) is None:
            return False
        if name.lookup == NODE:
            return await self._node(question, directory, name.name)
        if name.lookup == QUERY:
            question.reply.edns.depends_on_client = True
            instances, service, ttl = await directory.run_prepared_query(name.name, question.client)
        else:
            in_mesh = name.lookup in (CONNECT, *GATEWAY_LOOKUPS)
            service = await directory.service_name(name.name, in_mesh=in_mesh) or ""
            if not service:
                return False
            instances = await self._find_instances(directory, name, service)
            ttl = ""
        if not instances:
            return False
        if question.upstreams is not None and name.lookup not in GATEWAY_LOOKUPS:
            instances = await self._through_mesh(question, name, service, instances, question.upstreams)
        ttl_s = int(parse_duration_s(ttl)) if ttl else self._settings.service_ttl_s(service)
        await (self._srv_records if question.kind == QTYPE.SRV else self._addresses)(question, instances, ttl_s)
        return True

    async def _through_mesh(
        self, question: _Question, name: DnsName, service: str, instances: Instances, upstreams: set[str]
    ) -> Instances:
        """Return aliases for the instances of a mesh service, and any other instances unchanged."""
        first = instances.all[0]
        if question.kind == QTYPE.SRV and all(target.speaks_mtls for target in instances.all):
            return instances  # for native apps; these ports accept no plaintext
        # A prepared query may have failed over to another cluster.
        peer = first.datacenter.removesuffix(".peer") if first.datacenter.endswith(".peer") else ""
        cluster = cluster_of(first.datacenter, peer, self._datacenter)
        if (directory := await self._directory_of(cluster)) is None:
            raise NoPath.unknown(cluster)
        if not (mesh_name := await directory.mesh_name(service)):
            return instances
        key = qualified_name(mesh_name, cluster)
        if name.lookup != QUERY and not name.tag and question.kind != QTYPE.SRV:
            return service_alias(key, name.port, instances, upstreams)
        return instance_aliases(key, instances, await directory.instances(mesh_name, "", connect=True), upstreams)

    async def _virtual(self, question: _Question, service: str) -> bool:
        """Answer with a service's virtual address, or with the alias of ``PORT.SERVICE``."""
        address = await self._directory.virtual_address(service)
        ttl_s = self._settings.service_ttl_s(service)
        if address and question.wants(QTYPE.A):
            question.reply.answer(QTYPE.A, ipaddress.ip_address(address).packed, ttl_s)
        if address and question.wants(QTYPE.AAAA):
            question.reply.answer(QTYPE.AAAA, ipaddress.ip_address(ipv6_of(address)).packed, ttl_s)
        return bool(address)

    async def _directory_of(self, cluster: str) -> Directory | None:
        if not cluster:
            return self._directory
        if self._others is None:
            raise NoPath.unknown(cluster)
        if peer := peer_of(cluster):
            return await self._others().peer_directory(peer)
        return await self._others().directory(cluster)

    async def _find_instances(self, directory: Directory, name: DnsName, service: str) -> Instances:
        if name.lookup in GATEWAY_LOOKUPS:
            return await directory.gateways(service, GATEWAY_LOOKUPS[name.lookup])
        connect = name.lookup == CONNECT
        instances = await directory.instances(service, name.tag, connect=connect)
        is_fallback = not instances and name.tag_may_be_protocol
        if is_fallback and name.tag not in await directory.tags(service, connect=connect):
            instances = await directory.instances(service, "", connect=connect)
        return instances.on_port(name.port) if name.port else instances

    async def _addresses(self, question: _Question, instances: Instances, ttl_s: int) -> None:
        reply = question.reply
        limit = self._settings.udp_answers_max if question.limit_answers else -1

        def write() -> None:
            for target in instances.hosts():
                kind, data = target.address
                if kind != QTYPE.CNAME and question.kind in (kind, _ANY_TYPE):
                    if self._is_at_limit(reply, limit):
                        return
                    if not reply.answer(kind, data, ttl_s):
                        return

        write()
        if instances.all_have_ip:
            if reply.answer_count > 1 or reply.answer_count == limit:
                rebuild_with(reply.rebuilder(write))
        elif not reply.answer_count and not reply.truncated:
            aliases = (data for kind, data in (target.address for target in instances.hosts()) if kind == QTYPE.CNAME)
            if alias := next(aliases, b""):
                await self._alias(question, alias, ttl_s)

    def _is_at_limit(self, reply: Reply, limit: int) -> bool:
        """Whether the next answer is left out. By default that sets no TC, so the client does not retry over TCP."""
        if reply.answer_count != limit:
            return False
        reply.truncated = self._settings.enable_truncate
        return True

    async def _alias(self, question: _Question, host: bytes, ttl_s: int) -> None:
        """Answer with a CNAME, and with the target's addresses if they can be resolved."""
        question.reply.answer(QTYPE.CNAME, host, ttl_s)
        if question.kind != QTYPE.CNAME:
            for kind, data in await self._resolve_host(host, question):
                if question.wants(kind):
                    question.reply.answer(kind, data, ttl_s, owner=host)

    async def _resolve_host(self, host: bytes, question: _Question) -> list[Address]:
        """Return a host's addresses: resolved locally if the name is ours, otherwise by a recursor."""
        name = DNSLabel(host_labels(host))
        if not split_domain(str(name), self.domains)[1]:
            return [] if self._resolver is None else await self._resolver.addresses(name)
        if question.cname_depth == CNAMES_MAX:
            return []
        request = DNSRecord(q=DNSQuestion(name, QTYPE.ANY if question.kind == QTYPE.SRV else question.kind))
        depth = question.cname_depth + 1
        return addresses_in(await self.answer(request, udp=False, cname_depth=depth, upstreams=question.upstreams))

    async def _srv_records(self, question: _Question, instances: Instances, ttl_s: int) -> None:
        """Answer with an SRV record for each instance."""
        suffix = wire_name(question.domain)
        limit = self._settings.udp_answers_max if question.limit_answers and self._settings.udp_limits_srv else -1
        if instances.all_have_ip:

            def write() -> None:
                for target in instances.endpoints():
                    if self._is_at_limit(question.reply, limit):
                        return
                    name = target.name + suffix
                    addresses = (target.address,)
                    if not question.reply.answer_service(target.weight, target.port, name, addresses, ttl_s):
                        return

            write()
            if question.reply.answer_count > 1 or question.reply.answer_count == limit:
                rebuild_with(question.reply.rebuilder(write))
            return
        for target in instances.endpoints():
            if self._is_at_limit(question.reply, limit):
                return
            name = target.name + suffix
            addresses = [target.address]
            if target.absolute:
                name = target.name
                addresses = await self._resolve_host(target.name, question)
            if not question.reply.answer_service(target.weight, target.port, name, addresses, ttl_s):
                return

    async def _node(self, question: _Question, directory: Directory, name: str) -> bool:
        node = await directory.node(name)
        if node is None:
            return False
        ttl_s = int(self._settings.node_ttl_s)
        address = address_of(node.address) if question.kind != QTYPE.TXT else None
        if address is not None and address.kind == QTYPE.CNAME:
            await self._alias(question, address.data, ttl_s)
        elif address is not None:
            for kind, data in by_family(address, node.tagged_addresses):
                if question.wants(kind):
                    question.reply.answer(kind, data, ttl_s)
        if question.kind in (QTYPE.TXT, QTYPE.ANY):
            for key, value in sorted(node.meta.items()):
                question.reply.answer(QTYPE.TXT, character_strings(_attribute(key, value)), ttl_s)
        return True

    def _hex_address(self, question: _Question, name: str) -> bool:
        """Answer for ``<address in hex>.addr``, the target of SRV records."""
        try:
            packed = bytes.fromhex(name)
        except ValueError:
            return False
        kind = {4: QTYPE.A, 16: QTYPE.AAAA}.get(len(packed))
        if kind is None:
            return False
        if question.wants(kind):
            question.reply.answer(kind, packed, int(self._settings.node_ttl_s))
        else:
            question.reply.additional(QUESTION_NAME, kind, packed, int(self._settings.node_ttl_s))
        return True

    async def _reverse(self, reply: Reply, request: DNSRecord, name: str, *, udp: bool) -> bytes:
        address = _from_arpa(name)
        owner = await self._directory.reverse_lookup(address) if address else ""
        if not owner and self._resolver is not None:
            return await self._recurse(reply, request, udp=udp)
        reply.authoritative = True
        if not owner:
            reply.rcode = RCODE.NXDOMAIN
            self._add_negative_soa(reply, self.domain)
        elif request.q.qtype in (QTYPE.PTR, QTYPE.ANY):
            reply.answer(QTYPE.PTR, wire_name(f"{owner}.{self._datacenter}.{self.domain}"), 0)
        return reply.pack()


class _Question:
    """A question, and the reply being built for it."""

    def __init__(
        self, reply: Reply, kind: int, domain: str, limit_answers: bool, cname_depth: int, client: str
    ) -> None:
        self.reply = reply
        self.kind = kind
        self.domain = domain
        self.cname_depth = cname_depth
        self.client = client
        """``kind`` is the query type (QTYPE)."""
        self.limit_answers = limit_answers
        """Whether to limit the number of addresses for this client."""
        self.upstreams: set[str] | None = None
        """See `Zone.answer`."""

    def wants(self, kind: int) -> bool:
        """Whether a record of this type answers the question."""
        return self.kind in (kind, QTYPE.ANY)


def _is_subdomain(labels: list[str]) -> bool:
    """Whether a name has the form ``dc2``, ``service`` or ``service.dc2``, and so may have names below it."""
    return len(labels) == 1 or (len(labels) == 2 and labels[0] in LOOKUPS and labels[1] not in LOOKUPS)


def _soa(domain: str, settings: DnsSettings) -> bytes:
    # The serial number has no meaning here: there are no zone transfers.
    times = struct.pack("!5I", 1, settings.soa_refresh, settings.soa_retry, settings.soa_expire, settings.soa_min_ttl)
    return wire_name(f"ns.{domain}") + wire_name(f"hostmaster.{domain}") + times


def _attribute(key: str, value: str) -> str:
    """Return a node's metadata as a TXT record: RFC 1464, or the bare value for a key that begins with rfc1035-."""
    if key.lower().startswith("rfc1035-"):
        return value
    key = key.replace("`", "``").replace("=", "`=")
    inner = key.strip(" ")
    leading_spaces = len(key) - len(key.lstrip(" "))
    quoted = "` " * leading_spaces + inner + "` " * (len(key) - leading_spaces - len(inner))
    return f"{quoted}={value.replace('`', '``')}"


def _from_arpa(name: str) -> str:
    """Return the address in a reverse lookup name; empty if the name is invalid."""
    try:
        if name.endswith(".in-addr.arpa"):
            return str(ipaddress.IPv4Address(".".join(reversed(name[: -len(".in-addr.arpa")].split(".")))))
        digits = "".join(reversed(name[: -len(".ip6.arpa")].split(".")))
        return str(ipaddress.IPv6Address(bytes.fromhex(digits)))
    except ValueError:
        return ""
