"""Three datacenters 40 ms apart, started from Consul's configuration files, and the same script on real Consul.

The tests share the datacenters and run in order. The last one changes the primary.
"""

import os
from collections.abc import Iterator
from typing import Any

import pytest
from cryptography import x509

from tests.hosts.cluster import LICTOR, wait_until
from tests.hosts.datacenters import Datacenter, federation
from tests.support.promises import Since

CONSUL = os.environ.get("CONSUL_PROGRAM", "")
ANONYMOUS_ID = "00000000-0000-0000-0000-000000000002"
DNS_RULES = 'node_prefix "" { policy = "read" } service_prefix "" { policy = "read" }'
NAMES = ["dc1", "dc2", "dc3"]
ROUND_TRIP_MS = 40


@pytest.fixture(scope="module")
def datacenters() -> Iterator[list[Datacenter]]:
    with federation(LICTOR, NAMES, round_trip_ms=ROUND_TRIP_MS) as running:
        yield running
        for datacenter in running:
            datacenter.print_log()


def instance(datacenter: str, number: int, status: str) -> dict[str, Any]:
    return {
        "Datacenter": datacenter,
        "Node": f"host-{number}",
        "Address": f"198.51.100.{number}",
        "Service": {"Service": "api", "Port": 8000 + number},
        "Check": {"CheckID": "alive", "Name": "alive", "ServiceID": "api", "Status": status},
    }


def script(dc1: Datacenter, dc2: Datacenter, dc3: Datacenter) -> dict[str, Any]:
    """Use the federation through ``dc1``, and return what a client sees."""
    policy = dc1.json("PUT", "acl/policy", {"Name": "dns", "Rules": DNS_RULES})
    dc1.json("PUT", f"acl/token/{ANONYMOUS_ID}", {"Policies": [{"ID": policy["ID"]}]})
    for other in (dc2, dc3):
        wait_until(lambda: '"server"' in other.request("GET", "catalog/nodes", token="")[1])  # noqa: B023
    seen: dict[str, Any] = {"datacenters": [sorted(dc.json("GET", "catalog/datacenters")) for dc in (dc1, dc3)]}
    seen["nearest"] = dc2.json("GET", "catalog/datacenters")[0]
    seen["members"] = sorted(row["Name"] for row in dc3.json("GET", "agent/members?wan=1"))

    seen["put"] = dc1.json("PUT", "kv/key?dc=dc2", "value")
    seen["stored"] = [dc.status("kv/key") for dc in (dc1, dc2, dc3)]
    seen["get"] = dc3.request("GET", "kv/key?dc=dc2&raw")
    seen["cas"] = dc1.json("PUT", "kv/key?dc=dc2&cas=0", "other")
    seen["anonymous put"] = dc1.request("PUT", "kv/key?dc=dc2", "other", token="")[0]
    seen["delete"] = dc1.json("DELETE", "kv/key?dc=dc2"), dc2.status("kv/key")
    status, text = dc1.request("GET", "kv/key?dc=mars")
    seen["unknown datacenter"] = status, text.startswith("No path to datacenter")

    for number, name, health in ((1, "dc2", "passing"), (2, "dc2", "critical"), (3, "dc3", "passing")):
        dc1.json("PUT", "catalog/register", instance(name, number, health))
    for query in ("", "?dc=dc2", "?dc=dc2&passing"):
        rows = dc1.json("GET", f"health/service/api{query}")
        seen[f"health{query}"] = [f"{row['Node']['Node']}.{row['Node']['Datacenter']}" for row in rows]
    for name in ("api.service", "api.service.dc2", "host-3.node.dc3", "api.service.mars"):
        seen[name] = dc1.dig(f"{name}.consul")
    seen["SRV"] = dc1.dig("api.service.dc2.consul", "SRV")

    service = {"Service": "api", "Failover": {"Datacenters": ["dc2", "dc3"]}}
    dc1.json("POST", "query", {"Name": "api", "Service": service})
    for step, change in (
        ("first failover", instance("dc2", 1, "passing")),
        ("second failover", instance("dc2", 1, "critical")),
        ("local again", instance("dc1", 4, "passing")),
    ):
        dc1.json("PUT", "catalog/register", change)
        result = dc1.json("GET", "query/api/execute")
        seen[step] = result["Datacenter"], result["Failovers"], dc1.dig("api.query.consul")[1]
    return seen


EXPECTED = {
    "datacenters": [NAMES, NAMES],
    "nearest": "dc2",
    "members": ["server.dc1", "server.dc2", "server.dc3"],
    "put": True,
    "stored": [404, 200, 404],
    "get": (200, "value"),
    "cas": False,
    "anonymous put": 403,
    "delete": (True, 404),
    "unknown datacenter": (500, True),
    "health": [],
    "health?dc=dc2": ["host-1.dc2", "host-2.dc2"],
    "health?dc=dc2&passing": ["host-1.dc2"],
    "api.service": ("NXDOMAIN", []),
    "api.service.dc2": ("NOERROR", ["198.51.100.1"]),
    "host-3.node.dc3": ("NOERROR", ["198.51.100.3"]),
    "api.service.mars": ("SERVFAIL", []),
    "SRV": ("NOERROR", ["1 1 8001 host-1.node.dc2.consul."]),
    "first failover": ("dc2", 1, ["198.51.100.1"]),
    "second failover": ("dc3", 2, ["198.51.100.3"]),
    "local again": ("dc1", 0, ["198.51.100.4"]),
}


@pytest.mark.skipif(not CONSUL, reason="CONSUL_PROGRAM names no program")
def test_the_script_on_consul() -> None:
    with federation([CONSUL], NAMES) as running:
        assert script(*running) == EXPECTED


def test_the_script_on_lictor(datacenters: list[Datacenter]) -> None:
    assert script(*datacenters) == EXPECTED
    links = datacenters[0].json("GET", "operator/federation")["Links"]
    assert [link["RTTMs"] >= 0.9 * ROUND_TRIP_MS for link in links] == [True, True]


def test_a_global_token_works_and_stops_everywhere_within_a_second(datacenters: list[Datacenter]) -> None:
    policy = datacenters[0].json("PUT", "acl/policy", {"Name": "keys", "Rules": 'key "k" { policy = "read" }'})

    def statuses(secret: str) -> set[int]:
        return {dc.status(path, secret) for dc in datacenters for path in ("kv/k", "kv/k?dc=dc3")}

    for origin in datacenters:
        token = origin.json("PUT", "acl/token", {"Policies": [{"ID": policy["ID"]}]})
        created = Since()
        wait_until(lambda: statuses(token["SecretID"]) == {404})  # noqa: B023
        works_s = created.took(1.0, f"using a token of {origin.name} everywhere")
        origin.json("DELETE", f"acl/token/{token['AccessorID']}")
        deleted = Since()
        wait_until(lambda: statuses(token["SecretID"]) == {403})  # noqa: B023
        stops_s = deleted.took(1.0, f"revoking a token of {origin.name} everywhere")
        print(f"{origin.name}: works after {works_s:.2f} s, stops after {stops_s:.2f} s")


def test_without_the_primary_a_secondary_restarts_and_signs(datacenters: list[Datacenter]) -> None:
    dc1, dc2, _ = datacenters
    token = dc1.json("PUT", "acl/token", {"ServiceIdentities": [{"ServiceName": "web"}]})
    wait_until(lambda: dc2.accepts(token))
    for datacenter in (dc1, dc2):
        datacenter.host.kill_all()
    dc2.start()
    wait_until(lambda: dc2.status("agent/connect/ca/leaf/web", token["SecretID"]) == 200)
    leaf = dc2.json("GET", "agent/connect/ca/leaf/web")
    (root,) = dc2.json("GET", "connect/ca/roots")["Roots"]
    certificate, issuer = (
        x509.load_pem_x509_certificate(pem.encode()) for pem in (leaf["CertPEM"], root["RootCert"])
    )
    certificate.verify_directly_issued_by(issuer)
    assert leaf["ServiceURI"].endswith("/dc/dc2/svc/web")
    status, text = dc2.request("PUT", "acl/token", {})
    assert (status, "dc1" in text) == (503, True), text


def test_after_a_promotion_the_old_primary_returns_and_follows(datacenters: list[Datacenter]) -> None:
    dc1, dc2, dc3 = datacenters
    dc1.host.kill_all()
    assert "dc2 is now the primary" in dc2.lictor("operator", "federation", "promote", "-force").stdout
    created_meanwhile = dc2.json("PUT", "acl/token", {})
    wait_until(lambda: dc3.accepts(created_meanwhile))
    dc1.start()  # its file still names it as the primary
    wait_until(lambda: dc1.accepts(created_meanwhile))
    assert [dc.json("GET", "acl/replication")["SourceDatacenter"] for dc in (dc1, dc3)] == ["dc2", "dc2"]
    forwarded = dc1.json("PUT", "acl/token", {})
    assert dc2.accepts(forwarded)
    wait_until(lambda: dc3.accepts(forwarded))
