"""Sorting by locality (node, zone, region, then the rest) over HTTP and DNS."""

from pathlib import Path
from typing import Any

import pytest
from dnslib import QTYPE, DNSRecord

from node.api.dns.answers import Zone
from node.api.dns.instances import Instances, target_of
from node.backend.selection.locality import (
    ELSEWHERE,
    SAME_NODE,
    SAME_REGION,
    SAME_ZONE,
    Location,
    distance,
    location_of,
)
from raftstate.model.rows.catalog import Check, InstanceHealth, ServiceInstance
from raftstate.model.rows.catalog import Node as NodeRow
from tests.support.api.http_api import Node, serving


@pytest.mark.parametrize(
    ("here", "there", "expected"),
    [
        (Location("a"), Location("a"), SAME_NODE),
        (Location("a", "z1"), Location("a", "z2"), SAME_NODE),
        (Location("a", "z"), Location("b", "z"), SAME_ZONE),
        (Location("a", "z", "r"), Location("b", "z", "r"), SAME_ZONE),
        (Location("a", "z", "r"), Location("b", "z"), SAME_ZONE),
        (Location("a", "z", "r1"), Location("b", "z", "r2"), ELSEWHERE),
        (Location("a", "z1", "r"), Location("b", "z2", "r"), SAME_REGION),
        (Location("a"), Location("b"), ELSEWHERE),
        (Location("a", "", ""), Location("b", "", ""), ELSEWHERE),
    ],
)
def test_distances(here: Location, there: Location, expected: int) -> None:
    assert distance(here, there) == expected == distance(there, here)


def test_a_services_locality_overrides_its_nodes() -> None:
    meta = {"zone": "z1", "region": "r1"}
    assert location_of("n", meta) == Location("n", "z1", "r1")
    assert location_of("n", meta, {"Zone": "z2", "Region": "r2"}) == Location("n", "z2", "r2")
    assert location_of("n", meta, {"Region": "r2"}) == Location("n", "z1", "r2")


async def fill(node: Node) -> None:
    """Instances of ``web`` on five nodes: two in zone a, one in b of the same region, two elsewhere."""
    for name, meta, locality in (
        ("n-a2", {"zone": "a", "region": "r"}, {}),
        ("n-b", {"zone": "b", "region": "r"}, {}),
        ("n-c", {}, {}),
        ("n-d", {"zone": "c"}, {"Zone": "a", "Region": "r"}),
        ("n-e", {"zone": "e"}, {}),
    ):
        service = {"ID": f"web-{name}", "Service": "web", "Port": 80, "Locality": locality}
        body = {"Node": name, "Address": "10.0.0.1", "NodeMeta": meta, "Service": service}
        body["Check"] = {"CheckID": f"c-{name}", "Name": "c", "ServiceID": service["ID"], "Status": "passing"}
        await node.put("/v1/catalog/register", body)


def names(rows: list[Any]) -> list[str]:
    return [row["Node"]["Node"] if isinstance(row["Node"], dict) else row["Node"] for row in rows]


async def test_near_sorts_by_known_locality(tmp_path: Path) -> None:
    async with serving(tmp_path, node="n1", zone="a", meta={"region": "r"}) as node:
        await fill(node)
        from_agent = ["n-a2", "n-d", "n-b", "n-c", "n-e"]
        for path in ("/v1/health/service/web", "/v1/catalog/service/web"):
            assert names(await node.get(path)) == ["n-a2", "n-b", "n-c", "n-d", "n-e"], "without ?near by name"
            for more in ("&stale", "", "&cached", "&stale"):
                assert names(await node.get(f"{path}?near=_agent{more}")) == from_agent, (path, more)
            assert names(await node.get(f"{path}?near=n1")) == from_agent
            assert names(await node.get(f"{path}?near=n-b")) == ["n-b", "n-a2", "n-d", "n-c", "n-e"]
            assert names(await node.get(f"{path}?near=nobody")) == ["n-a2", "n-b", "n-c", "n-d", "n-e"]
        nodes = names(await node.get("/v1/catalog/nodes?near=n-a2"))
        assert nodes[:3] == ["n-a2", "n1", "n-b"]
        assert names(await node.get("/v1/health/checks/web?near=n-c"))[0] == "n-c"


async def test_a_response_sorted_near_a_node_tracks_that_node(tmp_path: Path) -> None:
    async with serving(tmp_path, node="n1") as node:
        await fill(node)
        path = "/v1/health/service/web?stale&near=n-c"
        for _ in range(3):
            assert names(await node.get(path))[:2] == ["n-c", "n-a2"]
        moved = {"Node": "n-x", "Address": "10.0.0.2", "NodeMeta": {"zone": "e"}}
        await node.put("/v1/catalog/register", moved)
        for _ in range(2):
            assert names(await node.get("/v1/health/service/web?stale&near=n-x"))[0] == "n-e"
        await node.put("/v1/catalog/register", moved | {"NodeMeta": {"zone": "b"}})
        assert names(await node.get("/v1/health/service/web?stale&near=n-x"))[0] == "n-b"


class _Directory:
    """Ten instances, two of them near."""

    def __init__(self) -> None:
        self.rows = [
            InstanceHealth(
                NodeRow(f"n{i}", f"10.0.0.{i}", meta={"zone": "a" if i == 4 else "b"}),
                ServiceInstance(f"n{i}", f"web-{i}", "web", port=80),
                (Check(f"n{i}", "c", status="passing"),),
            )
            for i in range(10)
        ]

    async def service_name(self, name: str, *, in_mesh: bool = False) -> str | None:
        return name

    async def instances(self, service: str, tag: str, *, connect: bool) -> Instances:
        here = Location("n7", "a")
        return Instances(target for row in self.rows if (target := target_of(row, "dc1", here)) is not None)


@pytest.mark.parametrize("kind", ["A", "SRV"])
async def test_dns_lists_near_instances_first_and_the_rest_in_any_order(kind: str) -> None:
    zone = Zone(_Directory(), "dc1", ["consul"])  # type: ignore[arg-type]
    orders = set()
    for _ in range(20):
        reply = DNSRecord.parse(await zone.answer(DNSRecord.question("web.service.consul", kind), udp=False))
        found = [str(one.rdata) for one in reply.rr if one.rtype == getattr(QTYPE, kind)]
        hosts = [text.rpartition(".")[2] if kind == "A" else text.split()[3].partition(".")[0][1:] for text in found]
        assert hosts[:2] == ["7", "4"]
        assert len(hosts) == 10
        orders.add(tuple(hosts[2:]))
    assert len(orders) > 10, "load is spread over those that are equally near"
