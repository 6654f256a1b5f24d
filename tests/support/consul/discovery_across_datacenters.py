"""One scenario of discovery across two datacenters, which must have the same results on Lictor and on Consul."""

import asyncio
import json
import urllib.error
import urllib.request
from dataclasses import dataclass
from typing import Any

from dnslib import QTYPE, RCODE, DNSRecord

from tests.support.promises import PATIENCE_S


@dataclass(frozen=True)
class Agent:
    """The ports of an agent on loopback."""

    http: int
    dns: int

    async def call(self, method: str, path: str, body: Any = None) -> Any:
        """Return the response's JSON, or the status of an error."""

        def send() -> Any:
            data = None if body is None else json.dumps(body).encode()
            request = urllib.request.Request(f"http://127.0.0.1:{self.http}{path}", data, method=method)
            try:
                with urllib.request.urlopen(request, timeout=PATIENCE_S) as response:
                    return json.loads(response.read() or "null")
            except urllib.error.HTTPError as error:
                with error:
                    return error.code

        return await asyncio.to_thread(send)

    async def dig(self, name: str, kind: str = "A") -> list[str] | str:
        """Return the answers and the additional addresses in order, or the name of an error."""
        question = DNSRecord.question(name, kind)
        reply = DNSRecord.parse(await asyncio.to_thread(question.send, "127.0.0.1", self.dns, timeout=PATIENCE_S))
        if reply.header.rcode:
            return str(RCODE[reply.header.rcode])
        return sorted(str(record.rdata) for record in (*reply.rr, *reply.ar) if record.rtype != QTYPE.TXT)


FAILOVERS = {
    "nearest": {"NearestN": 3},
    "listed": {"Datacenters": ["unknown", "dc1", "dc2"]},
    "nowhere": {"Datacenters": ["unknown"]},
}


async def populate(dc1: Agent, dc2: Agent) -> None:
    """Register services in dc2, and prepared queries in both."""
    instances = [
        ("a", {"Tags": ["v1"]}, "passing"),
        ("b", {"Address": "10.2.1.2", "TaggedAddresses": {"wan": {"Address": "192.0.2.22", "Port": 443}}}, "passing"),
        ("c", {}, "critical"),
    ]
    for number, (node, fields, status) in enumerate(instances, 1):
        registration = {
            "Node": node,
            "Address": f"10.2.0.{number}",
            "TaggedAddresses": {"wan": f"192.0.2.{number}"},
            "Service": {"Service": "web", "Port": 80, **fields},
            "Check": {"CheckID": "up", "Name": "up", "ServiceID": "web", "Status": status},
        }
        assert await dc2.call("PUT", "/v1/catalog/register", registration) is True
    at_lan_address = {
        "Node": "d",
        "Address": "10.2.0.4",
        "TaggedAddresses": {"wan": "192.0.2.4"},
        "Service": {"Service": "db", "Address": "10.2.0.4", "Port": 80},
    }
    assert await dc2.call("PUT", "/v1/catalog/register", at_lan_address) is True
    tags = {"lan_ipv4": "10.2.0.5", "lan_ipv6": "fd00::5", "wan_ipv4": "192.0.2.5", "wan_ipv6": "2001:db8::5"}
    dual_stack = {"Node": "e", "Address": "10.2.0.5", "TaggedAddresses": tags}
    own = {"Address": "10.2.0.50", "TaggedAddresses": {tag: {"Address": f"{tags[tag]}0", "Port": 80} for tag in tags}}
    only_tags = {"Service": "dual-tags", "TaggedAddresses": own["TaggedAddresses"]}
    for service in ({"Service": "dual"}, {"Service": "dual-own", **own}, only_tags):
        assert await dc2.call("PUT", "/v1/catalog/register", dual_stack | {"Service": service}) is True
    queries = [(dc1, name, {"Service": "web", "Tags": ["v1"], "Failover": rule}) for name, rule in FAILOVERS.items()]
    queries += [
        (dc1, "empty", {"Service": "none", "Failover": {"NearestN": 1}}),
        (dc2, "theirs", {"Service": "web", "Tags": ["v1"]}),
    ]
    for agent, name, service in queries:
        assert "ID" in await agent.call("POST", "/v1/query", {"Name": name, "Service": service})
    template = {"Service": "web", "Tags": ["v1"], "Failover": {"Datacenters": ["${name.suffix}"]}}
    body = {"Name": "in-", "Template": {"Type": "name_prefix_match"}, "Service": template}
    assert "ID" in await dc1.call("POST", "/v1/query", body)


A_SRV = ["1 1 80 c0000201.addr.dc2.consul.", "192.0.2.1"]
ANSWERS: dict[str, list[str] | str] = {
    "web.service.dc2.consul A": ["192.0.2.1", "192.0.2.22"],
    "WEB.service.DC2.consul A": ["192.0.2.1", "192.0.2.22"],
    "v1.web.service.dc2.consul A": ["192.0.2.1"],
    "web.service.dc2.consul AAAA": [],
    "web.service.dc2.consul SRV": ["1 1 443 c0000216.addr.dc2.consul.", *A_SRV, "192.0.2.22"],
    "_web._v1.service.dc2.consul SRV": A_SRV,
    "db.service.dc2.consul SRV": ["1 1 80 0a020004.addr.dc2.consul.", "10.2.0.4"],
    "c0000201.addr.dc2.consul A": ["192.0.2.1"],
    "c0000201.addr.unknown.consul A": ["192.0.2.1"],
    "a.node.dc2.consul A": ["192.0.2.1"],
    "e.node.dc2.consul A": ["192.0.2.5"],
    "e.node.dc2.consul AAAA": ["2001:db8::5"],
    "dual.service.dc2.consul A": ["192.0.2.5"],
    "dual.service.dc2.consul AAAA": ["2001:db8::5"],
    "dual-own.service.dc2.consul A": ["192.0.2.50"],
    "dual-own.service.dc2.consul AAAA": ["2001:db8::50"],
    "dual-tags.service.dc2.consul A": ["192.0.2.50"],
    "dual-tags.service.dc2.consul AAAA": ["2001:db8::50"],
    "theirs.query.dc2.consul A": ["192.0.2.1"],
    "nearest.query.consul A": ["192.0.2.1"],
    "listed.query.consul SRV": A_SRV,
    "in-dc2.query.consul A": ["192.0.2.1"],
    "nowhere.query.consul A": "NXDOMAIN",
    "web.service.consul A": "NXDOMAIN",
    "none.service.dc2.consul A": "NXDOMAIN",
    "web.connect.dc2.consul A": "NXDOMAIN",
    "none.node.dc2.consul A": "NXDOMAIN",
    "web.service.unknown.consul A": "SERVFAIL",
    "a.node.unknown.consul A": "SERVFAIL",
    "theirs.query.unknown.consul A": "SERVFAIL",
}
"""The DNS answers of an agent in dc1 that has ``translate_wan_addrs``."""
EXECUTIONS = {
    "nearest/execute": ("dc2", 1, ["192.0.2.1"]),
    "listed/execute": ("dc2", 1, ["192.0.2.1"]),
    "in-dc2/execute": ("dc2", 1, ["192.0.2.1"]),
    "nowhere/execute": ("dc1", 0, []),
    "empty/execute": ("dc2", 1, []),
}
"""The datacenter, number of failovers and node addresses of dc1's queries."""


async def assert_dns_and_failover(dc1: Agent) -> None:
    assert await dc1.call("GET", "/v1/catalog/datacenters") == ["dc1", "dc2"]
    actual = {question: await dc1.dig(*question.split()) for question in ANSWERS}
    assert actual == ANSWERS, {question: answer for question, answer in actual.items() if answer != ANSWERS[question]}
    for path, expected in EXECUTIONS.items():
        result = await dc1.call("GET", f"/v1/query/{path}")
        addresses = [row["Node"]["Address"] for row in result["Nodes"] or ()]
        assert (result["Datacenter"], result["Failovers"], addresses) == expected, (path, result)


async def assert_translated_http(dc1: Agent, dc2: Agent) -> None:
    health = await dc1.call("GET", "/v1/health/service/web?dc=dc2&passing")
    endpoints = [("192.0.2.1", "", 80), ("192.0.2.2", "192.0.2.22", 443)]
    assert [
        (row["Node"]["Address"], row["Service"]["Address"], row["Service"]["Port"]) for row in health
    ] == endpoints
    catalog = await dc1.call("GET", "/v1/catalog/service/web?dc=dc2")
    assert [(row["Address"], row["ServiceAddress"], row["ServicePort"]) for row in catalog[:2]] == endpoints
    assert (await dc1.call("GET", "/v1/catalog/nodes?dc=dc2"))[0]["Address"] == "192.0.2.1"
    node = await dc1.call("GET", "/v1/catalog/node/b?dc=dc2")
    assert (node["Node"]["Address"], node["Services"]["web"]["Address"]) == ("192.0.2.2", "192.0.2.22")
    assert (await dc1.call("GET", "/v1/query/theirs/execute?dc=dc2"))["Nodes"][0]["Node"]["Address"] == "192.0.2.1"
    assert (await dc2.call("GET", "/v1/catalog/nodes?dc=dc2"))[0]["Address"] == "10.2.0.1"
    assert await dc2.dig("v1.web.service.dc2.consul", "SRV") == ["1 1 80 a.node.dc2.consul.", "10.2.0.1"]
    for name, addresses in (
        ("e.node", ["10.2.0.5", "fd00::5"]),
        ("dual.service", ["10.2.0.5", "fd00::5"]),
        ("dual-own.service", ["10.2.0.50", "fd00::50"]),
        ("dual-tags.service", ["10.2.0.50", "fd00::50"]),
    ):
        assert [*await dc2.dig(f"{name}.consul"), *await dc2.dig(f"{name}.consul", "AAAA")] == addresses
