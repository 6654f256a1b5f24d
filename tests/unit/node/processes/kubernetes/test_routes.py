"""From Services and pods, through the state and an agent, to the endpoints that a sidecar gets."""

import json
import random
from pathlib import Path

import msgspec
import pytest

from node.api.dns.directory import ViewDirectory
from node.errors import Refused
from node.processes.kubernetes.objects import EndpointSlice, Service
from node.processes.kubernetes.sync.service_rows import row_of
from proxy.clusters.balancer import Balancer, BalancerOptions
from proxy.config.destinations import Destinations
from proxy.telemetry.failing_targets import FailingTargets
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream
from raftstate.model.proxy.transparent import ClusterIpRoute, MeshService
from raftstate.model.rows.catalog import Node
from raftstate.model.rows.kubernetes import KubernetesPod
from raftstate.state import commands as c
from raftstate.state.commands import DeleteConfigEntry
from tests.support.system.pods import SYNC_NODE, PodCluster, pod_cluster
from tests.support.traffic.instances import SUBSETS

IP = "10.96.0.1"


async def routes(cluster: PodCluster, address: str) -> dict[int, str]:
    """Return the upstream for each port of an address."""
    rows = (await cluster.node.backend.query("catalog.virtual_addresses")).decode(list[MeshService])
    return {route.port: route.upstream(row.name) for row in rows for route in row.routes if route.address == address}


def targets(upstream: SidecarUpstream) -> list[tuple[str, str]]:
    endpoints = (*upstream.endpoints, *(item for items in upstream.targets.values() for item in items))
    assert not any(item.gateway for item in endpoints)
    return [(item.service, item.port_name or "") for item in endpoints if item.healthy]


async def test_each_endpoint_has_its_own_identity_and_port_and_a_rollout_needs_no_sync(tmp_path: Path) -> None:
    async with pod_cluster(tmp_path) as cluster:
        caller = await cluster.sidecar(await cluster.pod("shop/web", "web"))
        await cluster.service("shop/db", IP, {80: "sql"}, sessionAffinity="ClientIP")
        await cluster.pod("bank/db", "db", sql=5432)
        assert targets(await caller.upstream((await routes(cluster, IP))[80])) == [], "refused, not passed through"
        old = await cluster.pod("shop/db", "db", sql=5432)
        name = (await routes(cluster, IP))[80]
        assert targets(await caller.upstream(name)) == [("k8s_shop_db", "")]

        await cluster.pod("shop/default", "db", admin=81, sql=6432)
        upstream = await caller.upstream(name, lambda item: len(item.endpoints) == 2)
        assert targets(upstream) == [("k8s_shop_db", ""), ("k8s_shop_default", "sql")]
        assert upstream.affinity_s == 10800

        await cluster.node.put(f"/v1/agent/service/deregister/{old}")
        upstream = await caller.upstream(name, lambda item: len(item.endpoints) == 1)
        assert targets(upstream) == [("k8s_shop_default", "sql")]


async def test_further_ports_open_only_once_the_namespace_is_routed(tmp_path: Path) -> None:
    async with pod_cluster(tmp_path) as cluster:
        id = await cluster.pod("old/db", "db", sql=5432, admin=81, metrics=9100)
        await cluster.service("old/db", IP, {80: 5432, 82: 7000, 83: 9100, 84: 15001})
        await cluster.apply(c.SetClusterIpRoutes("k8s_old_db", "prod", (ClusterIpRoute("prod", IP, 80, "", (id,)),)))
        sidecar = await cluster.sidecar(id)
        assert (await sidecar.until(lambda config: config.self)).local_ports == [5432]
        before = await routes(cluster, IP)
        assert (list(before), await routes(cluster, "10.1.0.1")) == ([80], {})
        assert (await cluster.node.get("/v1/internal/kubernetes/pods/prod"))[0]["FurtherPorts"] == [81, 7000]

        await cluster.route(old={})
        ports = await sidecar.until(lambda config: config.self.ports)
        assert [(item.name, item.port) for item in ports] == [("admin", 81), ("port_7000", 7000)]
        after = await routes(cluster, IP)
        assert (sorted(after), after[80]) == ([80, 82], before[80])
        assert sorted(await routes(cluster, "10.1.0.1")) == [81, 5432, 7000]


async def test_an_unready_pod_gets_calls_only_at_its_address_and_where_it_is_published(tmp_path: Path) -> None:
    async with pod_cluster(tmp_path) as cluster:
        await cluster.pod("shop/db", "db", ready=False, sql=80)
        await cluster.service("shop/db", IP, {80: 80})
        await cluster.service(
            "shop/all", "10.96.0.2", {80: 80}, selector={"app": "db"}, publishNotReadyAddresses=True
        )
        caller = await cluster.sidecar(await cluster.pod("shop/web", "web"))
        for address, count in ((IP, 0), ("10.96.0.2", 1), ("10.1.0.1", 1)):
            name = (await routes(cluster, address))[80]
            assert len(targets(await caller.upstream(name, lambda item: item.endpoints))) == count, address


async def test_plain_pods_keep_the_calls_until_an_injected_one_is_ready(tmp_path: Path) -> None:
    async with pod_cluster(tmp_path) as cluster:
        await cluster.service("shop/db", IP, {80: 80}, listed="10.1.9.9")
        await cluster.pod("shop/db", "db", ready=False)
        assert await routes(cluster, IP) == {}
        await cluster.pod("shop/db", "db")
        assert list(await routes(cluster, IP)) == [80]


async def test_a_service_without_a_selector_follows_its_slices_within_its_namespace(tmp_path: Path) -> None:
    async with pod_cluster(tmp_path) as cluster:
        await cluster.pod("shop/db", "db")
        await cluster.service("bank/leader", "10.96.0.2", {80: 1}, listed="10.1.0.1", selector={})
        await cluster.service("shop/leader", IP, {80: 1}, listed="10.1.0.1", selector={})
        assert await routes(cluster, "10.96.0.2") == {}
        caller = await cluster.sidecar(await cluster.pod("shop/web", "web"))
        upstream = await caller.upstream((await routes(cluster, IP))[80], lambda item: item.endpoints)
        assert targets(upstream) == [("k8s_shop_db", "port_5432")]


async def test_each_slice_has_its_own_port_numbers(tmp_path: Path) -> None:
    spec = {"clusterIPs": [IP], "ports": [{"name": "sql", "port": 80}]}
    service = msgspec.convert({"metadata": {"name": "db", "namespace": "shop"}, "spec": spec}, Service)
    fields = [
        {"endpoints": [{"addresses": [f"10.1.0.{host}"]}], "ports": [{"name": name, "port": port}]}
        for host, name, port in ((1, "sql", 5432), (2, "sql", 5433), (3, "admin", 81), (1, "admin", 81))
    ]
    slices = msgspec.convert(fields, list[EndpointSlice])
    row = row_of(service, slices, (), "prod")
    async with pod_cluster(tmp_path) as cluster:
        for name in "abc":
            await cluster.pod(f"shop/{name}", name)
        body = {"Cluster": "prod", "Services": [msgspec.to_builtins(row)]}
        await cluster.node.put("/v1/internal/kubernetes/services", body)
        caller = await cluster.sidecar(await cluster.pod("shop/web", "web"))
        upstream = await caller.upstream((await routes(cluster, IP))[80], lambda item: item.endpoints)
        assert sorted(targets(upstream)) == [("k8s_shop_a", "port_5432"), ("k8s_shop_b", "port_5433")]


async def test_a_mesh_name_leads_to_the_services_pods_and_never_merges(tmp_path: Path) -> None:
    async with pod_cluster(tmp_path) as cluster:
        caller = await cluster.sidecar(await cluster.pod("shop/web", "web"))
        await cluster.pod("shop/default", "db", admin=81, sql=5432)
        await cluster.pod("shop/default", "cache", redis=6379)
        assert targets(await caller.upstream("db_shop.virtual")) == []
        await cluster.service("shop/db", IP, {5432: "sql", 8081: 81})
        upstream = await caller.upstream("db_shop.virtual", lambda item: targets(item) and item.ports)
        assert (targets(upstream), upstream.port_at(8081)) == ([("k8s_shop_default", "sql")], "p8081")
        assert targets(await caller.upstream("db_shop.virtual:p8081", targets)) == [("k8s_shop_default", "")]
        (row,) = await cluster.node.get("/v1/health/service/db_shop")
        assert (row["Service"]["Address"], row["Service"]["Port"]) == ("10.1.0.2", 5432)
        assert len(await cluster.node.get("/v1/catalog/service/db_shop")) == 1
        agent = cluster.node.agent
        dns = ViewDirectory(agent.backend, agent.views, agent.dns_cache, "dc1", Node("n", ""), FailingTargets())
        dns.start()
        await caller.until(lambda config: "db_shop" in [row.name for row in config.transparent.services])
        assert [await dns.service_name(name) for name in ("db_shop", "db_bank")] == ["db_shop", None]

        await cluster.node.put("/v1/agent/service/register", {"Name": "db_shop", "Port": 1})
        await caller.upstream("db_shop.virtual", lambda item: not targets(item))
        assert "has that name" in json.dumps(await cluster.node.get("/v1/internal/kubernetes/services"))
        assert sorted(await routes(cluster, IP)) == [5432, 8081]


async def test_rows_belong_to_their_nodes(tmp_path: Path) -> None:
    async with pod_cluster(tmp_path) as cluster:
        await cluster.apply(c.RegisterNode(Node("host", "10.0.0.1")))
        with pytest.raises(Refused, match="only the agent"):
            await cluster.apply(c.SetKubernetesPods("host", (KubernetesPod("host", "a", "a", "prod", "shop", "a"),)))
        await cluster.service("shop/db", IP, {80: 80})
        await cluster.apply(c.DeregisterNode(SYNC_NODE))
        assert await cluster.node.get("/v1/internal/kubernetes/services") == []


def test_affinity_keeps_an_instance_until_it_is_unusable_or_the_timeout_passes() -> None:
    balancer = Balancer(random.Random(1).random, BalancerOptions(affinity_s=10))
    balancer.update([Endpoint("n", f"10.1.0.{number}", 20000, "db", str(number)) for number in range(9)])
    (kept,) = {balancer.pick(now) for now in range(0, 100, 9)}
    moved = balancer.pick(100, exclude=[kept.key])
    assert moved is not kept
    assert balancer.pick(101) is moved
    assert len({balancer.pick(now) for now in range(200, 400, 11)}) > 1


async def test_an_undeclared_port_of_a_pod_stays_in_the_mesh(tmp_path: Path) -> None:
    async with pod_cluster(tmp_path) as cluster:
        sidecar = await cluster.sidecar(await cluster.pod("shop/db", "db"))
        await sidecar.until(lambda config: config.self and config.self.other_ports_protocol)
        destinations = Destinations(await sidecar.until(lambda config: config.transparent))
        packed = bytes((10, 1, 0, 1))
        assert destinations.for_pod(packed, 9100) == ""
        upstream = await sidecar.upstream(destinations.for_pod(packed, 4369), targets)
        assert targets(upstream) == [("k8s_shop_db", "port_4369")]


async def test_a_cluster_ip_follows_its_services_entries(tmp_path: Path) -> None:
    def pods(upstream: SidecarUpstream) -> dict[str, list[tuple[str, str]]]:
        by_subset = {id.partition(".")[0]: items for id, items in upstream.targets.items()}
        return {name: [(pod.service_id, pod.port_name or "") for pod in items] for name, items in by_subset.items()}

    async with pod_cluster(tmp_path) as cluster:

        async def write(kind: str, **fields: object) -> None:
            await cluster.node.put("/v1/config", {"Kind": f"service-{kind}", "Name": "api_shop", **fields})

        old = await cluster.pod("shop/default", "api", http=8080, sql=5432)
        await cluster.service("shop/api", IP, {80: "http", 5432: "sql"})
        caller = await cluster.sidecar(await cluster.pod("shop/web", "web"))
        names = await routes(cluster, IP)
        before = await caller.upstream(names[80])
        assert (before.plan, before.protocol, before.mesh_name) == (None, "tcp", "api_shop")

        await write("defaults", Protocol="http")
        await write("resolver", Subsets=SUBSETS, DefaultSubset="v1")
        await write("splitter", Splits=[{"Weight": 50, "ServiceSubset": name} for name in SUBSETS])
        new = await cluster.pod("shop/next", "api", version="v2", http=9090, sql=5432)
        split = await caller.upstream(names[80], lambda item: pods(item).get("v2"))
        assert pods(split) == {"v1": [(old, "")], "v2": [(new, "")]}
        assert (split.protocol, split.service) == ("http", before.service)
        second = await caller.upstream(names[5432], lambda item: item.plan)
        assert (pods(second), second.protocol) == ({"v1": [(old, "sql")]}, "tcp")

        for kind in ("splitter", "resolver", "defaults"):
            (await cluster.node.backend.apply(DeleteConfigEntry(f"service-{kind}", "api_shop"))).unwrap()
        assert len((await caller.upstream(names[80], lambda item: item.plan is None)).endpoints) == 2
