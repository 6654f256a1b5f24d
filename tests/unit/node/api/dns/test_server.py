"""DNS: name lookup, filtering, truncation, and malformed queries."""

import asyncio
import socket
import struct
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from dnslib import EDNS0, QTYPE, RCODE, RR, DNSHeader, DNSLabel, DNSRecord, EDNSOption
from hypothesis import given
from hypothesis import settings as examples
from hypothesis import strategies as st

from node.api.dns.answers import Zone
from node.api.dns.instances import Instances, Target
from node.api.dns.message import Address
from node.api.dns.recursion import Recursors
from node.backend.fairness.scheduler import scheduler
from node.backend.fairness.usage import Party
from node.config.settings import DnsSettings
from tests.support.api.dns import ask, resolving, settle, values
from tests.support.api.dns_queries import COSTLY_QUERIES
from tests.support.promises import PATIENCE_S, eventually
from tests.support.state.log import at_level


async def test_services_nodes_and_negatives(tmp_path: Path) -> None:
    async with resolving(tmp_path) as (node, dns):
        await node.put(
            "/v1/agent/service/register",
            {
                "Name": "web",
                "ID": "w1",
                "Port": 80,
                "Address": "10.0.0.1",
                "Tags": ["v1"],
                "Weights": {"Passing": 7, "Warning": 1},
            },
        )
        await node.put("/v1/agent/service/register", {"Name": "web", "ID": "w2", "Port": 81})
        await settle(node, dns, "web.service.consul", 2)
        assert values(await ask(dns, "WEB.Service.dc1.lictor")) == ["10.0.0.1", "127.0.0.1"]
        assert values(await ask(dns, "v1.web.service.consul")) == ["10.0.0.1"]
        assert values(await ask(dns, "n1.node.consul")) == ["127.0.0.1"]
        srv = await ask(dns, "_web._v1.service.consul", "SRV")
        assert values(srv) == ["1 7 80 0a000001.addr.dc1.consul."]
        assert [str(record.rdata) for record in srv.ar] == ["10.0.0.1"]
        assert values(await ask(dns, "0a000001.addr.dc1.consul")) == ["10.0.0.1"]
        assert values(await ask(dns, "_web._tcp.service.consul", "SRV")) == [
            "1 1 81 n1.node.dc1.consul.",
            "1 7 80 0a000001.addr.dc1.consul.",
        ]
        assert len((await ask(dns, "_web._udp.service.consul", "SRV")).rr) == 2, "the protocol, if it is no tag"
        await node.put("/v1/agent/service/register", {"Name": "web", "ID": "w2", "Port": 81, "Tags": ["udp"]})
        assert values(await settle(node, dns, "_web._udp.service.consul", 1)) == ["127.0.0.1"]
        assert values(await ask(dns, "1.0.0.127.in-addr.arpa", "PTR")) == ["n1.node.dc1.consul."]
        assert values(await ask(dns, "consul", "NS")) == ["n1.node.dc1.consul."]

        empty = await ask(dns, "web.service.consul", "AAAA")
        assert (empty.header.rcode, empty.rr, empty.auth[0].rtype) == (RCODE.NOERROR, [], QTYPE.SOA)
        for absent in (
            "no.service.consul",
            "web.service.other.ns.consul",
            "no.node.consul",
            "web.query.consul",
            "x.consul",
        ):
            reply = await ask(dns, absent)
            assert (reply.header.rcode, reply.auth[0].rtype) == (RCODE.NXDOMAIN, QTYPE.SOA), absent
        foreign = await ask(dns, "example.com")
        assert (foreign.header.rcode, foreign.header.ra) == (RCODE.REFUSED, 0)


async def test_failing_instances_are_omitted(tmp_path: Path) -> None:
    async with resolving(tmp_path) as (node, dns):
        await node.put("/v1/agent/service/register", {"Name": "web", "Port": 80, "Check": {"TTL": "60s"}})
        await eventually(lambda: node.agent.sync.pending == 0)
        assert (await ask(dns, "web.service.consul")).header.rcode == RCODE.NXDOMAIN
        await node.put("/v1/agent/check/pass/service:web")
        await settle(node, dns, "web.service.consul", 1)


async def test_changed_settings_apply_immediately(tmp_path: Path) -> None:
    async with resolving(tmp_path) as (node, dns):
        check = {"TTL": "60s", "Status": "warning"}
        await node.put("/v1/agent/service/register", {"Name": "web", "Port": 80, "Check": check})
        assert (await settle(node, dns, "web.service.consul", 1)).rr[0].ttl == 0
        dns.configure(DnsSettings(service_ttls_s={"*": 9.0}, alt_domain="corp"))
        assert (await ask(dns, "web.service.corp")).rr[0].ttl == 9
        dns.configure(DnsSettings(only_passing=True))
        assert (await ask(dns, "web.service.consul")).header.rcode == RCODE.NXDOMAIN
        assert (await ask(dns, "web.service.corp")).header.rcode == RCODE.REFUSED


async def test_connect_queries_return_sidecars(tmp_path: Path) -> None:
    async with resolving(tmp_path) as (node, dns):
        await node.put(
            "/v1/agent/service/register",
            {
                "Name": "web",
                "Port": 80,
                "Connect": {"SidecarService": {"Checks": [{"TTL": "9s", "Status": "passing"}]}},
            },
        )
        await settle(node, dns, "web.connect.consul", 1)
        port = node.agent.local.services["web-sidecar-proxy"].row.port
        assert values(await ask(dns, "web.connect.consul", "SRV")) == [f"1 1 {port} n1.node.dc1.consul."]


async def test_a_connect_query_finds_a_proxy_whose_service_has_no_instance(tmp_path: Path) -> None:
    async with resolving(tmp_path) as (node, dns):
        at_level(node.backend.machine)
        proxy = {"Name": "edge", "Kind": "connect-proxy", "Port": 80, "Proxy": {"DestinationServiceName": "Web"}}
        await node.put("/v1/agent/service/register", proxy)
        await settle(node, dns, "web.connect.consul", 1)
        assert (await ask(dns, "web.service.consul")).header.rcode == RCODE.NXDOMAIN


async def test_ingress_queries_return_gateways(tmp_path: Path) -> None:
    async with resolving(tmp_path) as (node, dns):
        for name in ("shop", "other"):
            await node.put("/v1/agent/service/register", {"Name": name, "Port": 80})
        await settle(node, dns, "other.service.consul", 1)
        listener = {"Port": 8443, "Protocol": "tcp", "Services": [{"Name": "shop"}]}
        await node.put("/v1/config", {"Kind": "ingress-gateway", "Name": "edge", "Listeners": [listener]})
        await node.put("/v1/agent/service/register", {"Name": "edge", "Kind": "ingress-gateway", "Port": 8443})
        await settle(node, dns, "shop.ingress.consul", 1)
        assert values(await ask(dns, "shop.ingress.dc1.consul", "SRV")) == ["1 1 8443 n1.node.dc1.consul."]
        assert (await ask(dns, "other.ingress.consul")).header.rcode == RCODE.NXDOMAIN
        assert (await ask(dns, "shop.api-gateway.consul")).header.rcode == RCODE.NXDOMAIN

        listeners = [{"Name": "tcp", "Port": 9443, "Protocol": "tcp"}]
        await node.put("/v1/config", {"Kind": "api-gateway", "Name": "api", "Listeners": listeners})
        route = {"Kind": "tcp-route", "Name": "shop", "Parents": [{"Name": "api"}], "Services": [{"Name": "shop"}]}
        await node.put("/v1/config", route)
        await node.put("/v1/agent/service/register", {"Name": "api", "Kind": "api-gateway"})
        await settle(node, dns, "shop.api-gateway.consul", 1)
        assert values(await ask(dns, "shop.api-gateway.dc1.consul", "SRV")) == ["1 1 9443 n1.node.dc1.consul."]


async def test_prepared_queries(tmp_path: Path) -> None:
    async with resolving(tmp_path) as (node, dns):
        service = {"Service": "web", "Port": 80}
        for host, address, tags in (("a", "10.0.0.1", ["v1"]), ("b", "10.0.0.2", ["v2"])):
            body = {"Node": host, "Address": address, "Service": service | {"Tags": tags}}
            await node.put("/v1/catalog/register", body)
        queries = (
            {"Name": "my.web", "Service": {"Service": "web", "Near": "_ip"}, "DNS": {"TTL": "7s"}},
            {"Name": "web-", "Service": {"Service": "web", "Tags": ["${name.suffix}"]},
             "Template": {"Type": "name_prefix_match"}},
        )  # fmt: skip
        for query in queries:
            async with node.http.post(node.url + "/v1/query", json=query) as answer:
                assert answer.status == 200, await answer.text()
        reply = await ask(dns, "my.web.query.consul")
        assert (values(reply), {record.ttl for record in reply.rr}) == (["10.0.0.1", "10.0.0.2"], {7})
        srv = ["1 1 80 a.node.dc1.consul.", "1 1 80 b.node.dc1.consul."]
        assert values(await ask(dns, "_my.web._tcp.query.consul", "SRV")) == srv
        assert values(await ask(dns, "web-v2.query.dc1.consul")) == ["10.0.0.2"]
        for absent in ("web-v3.query.consul", "other.query.consul", "query.consul"):
            assert (await ask(dns, absent)).header.rcode == RCODE.NXDOMAIN, absent
        assert (await ask(dns, "my.web.query.dc9.consul")).header.rcode == RCODE.SERVFAIL
        question = DNSRecord.question("my.web.query.consul")
        question.add_ar(EDNS0(udp_len=512, opts=[EDNSOption(8, bytes([0, 1, 32, 0, 10, 0, 0, 2]))]))
        near = await dns.respond(bytes(question.pack()), udp=False, client="127.0.0.1")
        assert near is not None
        assert str(DNSRecord.parse(near).rr[0].rdata) == "10.0.0.2", "the client behind a recursor is near it"
        assert bytes([0, 1, 32, 32, 10, 0, 0, 2]) in near, "the recursor may keep it for that client alone"
        question.q.qname = DNSLabel("web.service.consul")
        anyone = await dns.respond(bytes(question.pack()), udp=False, client="127.0.0.1")
        assert anyone is not None
        assert bytes([0, 1, 32, 0, 10, 0, 0, 2]) in anyone
        later = DNSRecord.question("web.service.consul")
        later.add_ar(EDNS0(version=1))
        refused = await dns.respond(bytes(later.pack()), udp=True)
        assert refused is not None
        assert not DNSRecord.parse(refused).rr


@pytest.mark.parametrize("lookup", ["service", "connect"])
@pytest.mark.parametrize("status", ["critical", "warning"])
async def test_a_failed_udp_instance_is_not_replaced_by_others(tmp_path: Path, lookup: str, status: str) -> None:
    name = f"_sip._udp.{lookup}.consul"
    async with resolving(tmp_path, DnsSettings(only_passing=True)) as (node, dns):
        for tag, address in (("UDP", "10.0.0.1"), ("tls", "10.0.0.2")):
            body = {"Name": "sip", "ID": tag, "Tags": [tag], "Address": address, "Port": 5060}
            body |= {"Connect": {"Native": True}, "Check": {"TTL": "1h", "Status": "passing"}}
            await node.put("/v1/agent/service/register", body)
        await settle(node, dns, f"sip.{lookup}.consul", 2)
        assert values(await ask(dns, name)) == ["10.0.0.1"]
        await node.put("/v1/agent/check/update/service:UDP", {"Status": status})
        await settle(node, dns, f"sip.{lookup}.consul", 1)
        assert (await ask(dns, name, "SRV")).header.rcode == RCODE.NXDOMAIN
        await node.put("/v1/agent/service/deregister/UDP")
        assert values(await settle(node, dns, name, 1)) == ["10.0.0.2"]


async def test_large_responses_are_truncated_on_udp_and_complete_on_tcp(tmp_path: Path) -> None:
    async with resolving(tmp_path) as (node, dns):
        for number in range(60):
            body = {
                "Node": f"ext-{number}", "Address": f"10.1.0.{number}",
                "Service": {"Service": "big", "ID": f"b{number}", "Port": 1000 + number},
            }  # fmt: skip
            await node.put("/v1/catalog/register", body)
        await settle(node, dns, "big.service.consul", 60)
        assert len((await ask(dns, "big.service.consul")).rr) == 3
        cut = await ask(dns, "big.service.consul", "SRV")
        assert cut.header.tc == 1
        assert 0 < len(cut.rr) < 60
        assert len(cut.rr) == len(cut.ar), "each name comes with its address"
        whole = await ask(dns, "big.service.consul", "SRV", udp=False)
        assert (whole.header.tc, len(whole.rr)) == (0, 60)
        large = await ask(dns, "big.service.consul", "SRV", edns=1232)
        assert len(cut.rr) < len(large.rr) < 60


async def test_a_datagram_is_as_large_as_the_client_accepts(tmp_path: Path) -> None:
    async with resolving(tmp_path) as (node, dns):
        for number in range(100):
            body = {
                "Node": f"host-{number}",
                "Address": f"10.1.0.{number}",
                "Service": {"Service": "big", "Port": 80},
            }
            await node.put("/v1/catalog/register", body)
        await settle(node, dns, "big.service.consul", 100)
        for size, is_whole in ((4096, False), (8192, True), (65535, True)):  # Consul's HAProxy guide has 8,192
            reply = await ask(dns, "_big._tcp.service.consul", "SRV", edns=size)
            assert (len(reply.rr) == 100, not reply.header.tc) == (is_whole, is_whole)
            request = DNSRecord.question("_big._tcp.service.consul", "SRV")
            request.add_ar(EDNS0(udp_len=size))
            assert (dns._response_cache.find(bytes(request.pack())) is None) == is_whole, "large replies take turns"


async def test_junk_is_answered_or_dropped(tmp_path: Path) -> None:
    async with resolving(tmp_path) as (_, dns):
        assert await dns.respond(b"", udp=True) is None
        assert await dns.respond(b"\x00" * 5, udp=True) is None
        reply = await dns.respond(b"\x12\x34" + b"\x00\x00" + b"\xff\xff" * 4, udp=True)
        assert reply is not None
        assert DNSRecord.parse(reply).header.rcode == RCODE.FORMERR


async def test_a_query_that_is_costly_to_parse_is_a_format_error(tmp_path: Path) -> None:
    async with resolving(tmp_path) as (_, dns):
        for query in COSTLY_QUERIES.values():
            reply = await dns.respond(query, udp=True)
            assert DNSRecord.parse(reply).header.rcode == RCODE.FORMERR


async def test_warning_instances_are_weighted_and_critical_ones_omitted(tmp_path: Path) -> None:
    async with resolving(tmp_path) as (node, dns):
        for number, status in enumerate(("passing", "warning", "critical")):
            check = {"Name": f"c{number}", "ServiceID": f"w{number}", "Status": status}
            service = {
                "Service": "web",
                "ID": f"w{number}",
                "Port": 80 + number,
                "Weights": {"Passing": 9, "Warning": 2},
            }
            body = {"Node": f"ext-{number}", "Address": f"10.1.0.{number}", "Service": service, "Check": check}
            await node.put("/v1/catalog/register", body)
        await settle(node, dns, "web.service.consul", 2)
        assert values(await ask(dns, "_web._tcp.consul", "SRV")) == [
            "1 2 81 ext-1.node.dc1.consul.",
            "1 9 80 ext-0.node.dc1.consul.",
        ]


async def test_reverse_lookup_of_a_service_address_returns_the_service(tmp_path: Path) -> None:
    async with resolving(tmp_path) as (node, dns):
        await node.put("/v1/agent/service/register", {"Name": "web", "Port": 80, "Address": "10.9.8.7"})
        await settle(node, dns, "web.service.consul", 1)
        assert values(await ask(dns, "7.8.9.10.in-addr.arpa", "PTR")) == ["web.service.dc1.consul."]


async def test_replies_have_the_flags_and_options_that_the_request_allows(tmp_path: Path) -> None:
    async with resolving(tmp_path) as (_, dns):
        question = DNSRecord.question("n1.node.consul", "A")
        question.header.ad = 1
        question.add_ar(EDNS0(udp_len=1232))
        answered = await dns.respond(bytes(question.pack()), udp=True)
        assert answered is not None
        reply = DNSRecord.parse(answered)
        assert (reply.header.ad, reply.header.aa, reply.header.rd) == (0, 1, 1)
        assert [record.rtype for record in reply.ar] == [QTYPE.OPT]
        assert (await ask(dns, "n1.node.consul")).ar == [], "no OPT record for a client that sent none"
        empty = await dns.respond(bytes(DNSRecord(DNSHeader(id=7)).pack()), udp=True)
        assert empty is not None
        assert DNSRecord.parse(empty).header.rcode == RCODE.FORMERR


async def test_names_of_other_domains_are_resolved_by_the_recursors(tmp_path: Path) -> None:
    """The first recursor does not reply, the second one refuses, the third one knows example.com."""

    class Upstream(asyncio.DatagramProtocol):
        def __init__(self, rcode: int = RCODE.NOERROR) -> None:
            self.rcode = rcode

        def connection_made(self, transport: asyncio.BaseTransport) -> None:
            self.transport = transport

        def datagram_received(self, data: bytes, addr: Any) -> None:
            reply = DNSRecord.parse(data).reply()
            reply.header.rcode = self.rcode
            if reply.q.qname == "refused.example":
                reply.header.rcode = RCODE.REFUSED
            elif reply.q.qtype == QTYPE.A and self.rcode == RCODE.NOERROR:
                reply.add_answer(*RR.fromZone(f"{reply.q.qname} 60 A 192.0.2.7"))
            self.transport.sendto(reply.pack(), addr)  # type: ignore[attr-defined]

    loop = asyncio.get_running_loop()
    silent, _ = await loop.create_datagram_endpoint(asyncio.DatagramProtocol, local_addr=("127.0.0.1", 0))
    upstream, _ = await loop.create_datagram_endpoint(Upstream, local_addr=("127.0.0.1", 0))
    refusing, _ = await loop.create_datagram_endpoint(lambda: Upstream(RCODE.REFUSED), local_addr=("127.0.0.1", 0))
    recursors = tuple("{}:{}".format(*one.get_extra_info("sockname")) for one in (silent, refusing, upstream))
    settings = DnsSettings(recursors=recursors, recursor_timeout_s=0.1, service_ttls_s={"s*": 9.0}, node_ttl_s=5.0)
    try:
        async with resolving(tmp_path, settings) as (node, dns):
            found = await ask(dns, "example.com")
            assert (values(found), found.header.ra) == (["192.0.2.7"], 1)
            assert (await ask(dns, "refused.example")).header.rcode == RCODE.SERVFAIL
            assert (await ask(dns, "n1.node.consul")).rr[0].ttl == 5
            external = {"Service": "search", "Port": 443, "Address": "search.example"}
            await node.put("/v1/catalog/register", {"Node": "ext", "Address": "192.0.2.1", "Service": external})
            reply = await settle(node, dns, "search.service.consul", 2)
            assert values(reply) == ["192.0.2.7", "search.example."]
            assert {record.ttl for record in reply.rr} == {9}
    finally:
        for one in (silent, refusing, upstream):
            one.close()


async def test_a_response_costs_only_as_much_as_the_records_that_fit() -> None:
    drawn = 0

    class Counted(Instances):
        def endpoints(self) -> Iterator[Target]:
            return count(super().endpoints())

        def hosts(self) -> Iterator[Target]:
            return count(super().hosts())

    def count(targets: Iterator[Target]) -> Iterator[Target]:
        nonlocal drawn
        for target in targets:
            drawn += 1
            yield target

    class Crowded(Nobody):
        async def service_name(self, name: str, *, in_mesh: bool = False) -> str | None:
            return name

        async def instances(self, service: str, tag: str, *, connect: bool) -> Instances:
            return many

    many = Counted(
        Target(Address(QTYPE.A, number.to_bytes(4, "big")), b"\x01a", False, number, 1, frozenset(), 0)
        for number in range(60_000)
    )
    zone = Zone(Crowded(), "dc1", ["consul"])
    for kind, most in (("A", 4), ("SRV", 20)):
        drawn = 0
        await zone.answer(DNSRecord.question("web.service.consul", kind), udp=True)
        assert 0 < drawn <= most


class Nobody:
    """A directory without entries."""

    async def service_name(self, name: str, *, in_mesh: bool = False) -> str | None:
        return None

    async def instances(self, service: str, tag: str, *, connect: bool) -> Instances:
        return Instances(())

    async def node(self, name: str) -> None:
        return None

    async def reverse_lookup(self, address: str) -> str:
        return ""


@given(st.text("abc_-.0123\u00fc", max_size=60), st.sampled_from(["A", "SRV", "ANY", "TXT"]))
@examples(max_examples=60, deadline=None)
def test_any_name_gets_a_reply(name: str, kind: str) -> None:
    zone = Zone(Nobody(), "dc1", ["consul"])
    try:
        request = DNSRecord.parse(DNSRecord.question(f"{name}.consul", kind).pack())
    except UnicodeError, ValueError:
        return
    reply = asyncio.run(zone.answer(request, udp=True))
    assert DNSRecord.parse(reply).header.rcode in (RCODE.NXDOMAIN, RCODE.NOERROR, RCODE.REFUSED)
    assert len(reply) <= 512


@pytest.mark.parametrize("kind", ["A", "SRV", "ANY"])
async def test_negative_answers_name_the_configured_domain(kind: str) -> None:
    zone = Zone(Nobody(), "dc1", ["mesh.example"])
    reply = await zone.answer(DNSRecord.question("x.service.mesh.example", kind), udp=True)
    assert str(DNSRecord.parse(reply).auth[0].rname) == "mesh.example."


async def test_names_may_end_in_a_second_domain(tmp_path: Path) -> None:
    async with resolving(tmp_path, DnsSettings(alt_domain="corp.example")) as (_, dns):
        for domain in ("consul", "corp.example"):
            assert (await ask(dns, f"n1.node.{domain}")).header.rcode == RCODE.NOERROR
        assert (await ask(dns, "n1.node.other.example")).header.rcode == RCODE.REFUSED


@pytest.mark.parametrize("udp", [True, False])
async def test_a_query_in_flight_is_answered_during_shutdown(tmp_path: Path, udp: bool) -> None:
    async with resolving(tmp_path) as (_, dns):
        received, release, respond = asyncio.Event(), asyncio.Event(), dns.respond

        async def held(data: bytes, **options: Any) -> bytes | None:
            received.set()
            await release.wait()
            return await respond(data, **options)

        dns.respond = held  # type: ignore[method-assign]
        reply = asyncio.create_task(ask(dns, "none.service.consul", udp=udp))
        await received.wait()
        stopped = asyncio.create_task(dns.stop())
        await asyncio.wait([stopped], timeout=0.05)
        release.set()
        await stopped
        assert (await asyncio.wait_for(reply, 5.0)).header.rcode == RCODE.NXDOMAIN


async def test_an_accepted_connection_is_served_during_shutdown(tmp_path: Path) -> None:
    async with resolving(tmp_path) as (_, dns):
        reader, writer = await asyncio.open_connection("127.0.0.1", dns.port)
        await ask(dns, "none.service.consul", udp=False)  # by now, the first connection has been accepted
        stopped = asyncio.create_task(dns.stop())
        await asyncio.wait([stopped], timeout=0.05)
        data = bytes(DNSRecord.question("none.service.consul").pack())
        writer.write(struct.pack("!H", len(data)) + data)
        assert DNSRecord.parse((await reader.read())[2:]).header.rcode == RCODE.NXDOMAIN
        writer.close()
        await stopped


@pytest.mark.parametrize("udp", [True, False])
async def test_queries_are_charged_to_their_client_in_the_fair_queue(tmp_path: Path, udp: bool) -> None:
    async with resolving(tmp_path) as (node, dns):
        await ask(dns, "web.query.consul", udp=udp)
        usage = scheduler().ledger.recent()[Party(node.agent.options.node, "", "DNS")]
        assert usage.requests == 1
        assert usage.cpu_s > 0


async def test_a_dead_recursor_delays_an_external_address_only_once() -> None:
    """The queries for both families wait for it at the same time."""
    with socket.socket(type=socket.SOCK_DGRAM) as dead:
        dead.bind(("127.0.0.1", 0))
        dead.setblocking(False)
        recursors = Recursors(["{}:{}".format(*dead.getsockname())], timeout_s=3600.0)
        lookup = asyncio.create_task(recursors.addresses(DNSLabel("db.example")))
        async with asyncio.timeout(PATIENCE_S):
            queries = [await asyncio.get_running_loop().sock_recv(dead, 512) for _ in range(2)]
        lookup.cancel()
        await asyncio.wait([lookup])
    assert {DNSRecord.parse(query).q.qtype for query in queries} == {QTYPE.A, QTYPE.AAAA}


@pytest.mark.parametrize(("settings", "ttl_s"), [(DnsSettings(), 0), (DnsSettings(soa_min_ttl=60), 60)])
async def test_every_soa_record_has_the_negative_ttl(tmp_path: Path, settings: DnsSettings, ttl_s: int) -> None:
    questions = [
        ("no.service.consul", "A"),
        ("n1.node.consul", "AAAA"),
        ("9.9.9.10.in-addr.arpa", "PTR"),
        ("consul", "SOA"),
    ]
    async with resolving(tmp_path, settings) as (_, dns):
        for name, kind in questions * 2:  # the second reply may be cached
            reply = await ask(dns, name, kind)
            [soa] = reply.rr + reply.auth
            assert (soa.ttl, soa.rdata.times[-1]) == (ttl_s, ttl_s), name
