"""Which versions get calls as rollouts are started, steered and ended through the API."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from node.server.traffic.canary.service import Service
from raftstate.model.proxy.plan import SplitterNode
from raftstate.model.rows.auth_method import AuthMethod, MethodConfig
from raftstate.model.rows.catalog import ServiceInstance, ServiceProxy
from raftstate.model.rows.kubernetes import KubernetesPod, KubernetesService, PortMapping
from raftstate.state import commands as c
from raftstate.state.config_entries import chain
from raftstate.state.machine import StateMachine
from tests.support.api.http_api import Node, serving
from tests.support.promises import eventually
from tests.support.traffic.canary import HTTP, deploy, instance

PATH = "/v1/canary/shop"
RESOLVER = {"Kind": "service-resolver", "Name": "shop"}
SPLITTER = {"Kind": "service-splitter", "Name": "shop", "Splits": [{"Weight": 100}]}


@pytest.fixture
async def node(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Node]:
    monkeypatch.setattr("node.server.traffic.canary.leader.INTERVAL_S", 0.01)
    async with serving(tmp_path) as node:
        await deploy(node, "v1")
        job = asyncio.create_task(node.backend.canaries.run(node.backend.watches, lambda: True))
        yield node
        assert job.cancel(), job.exception()


def shop(node: Node) -> Service:
    return Service(node.backend.machine.store, "shop")


def shares(node: Node) -> dict[str, float]:
    """Follow the discovery chain as a proxy does, and return the percentage of each group of instances."""
    plan = chain(node.backend.machine.store, "shop").value
    first = plan.nodes[plan.start]
    splits = {s.next_node: s.weight for s in first.splits} if isinstance(first, SplitterNode) else {plan.start: 100}
    result: dict[str, float] = {}
    for name, weight in splits.items():
        targets = (plan.targets[id] for id in (plan.nodes[name].target, *plan.nodes[name].failover))
        rows = next(filter(None, (shop(node).instances(target.filter) for target in targets)), [])
        group = " ".join(sorted(row.service.id for row in rows))
        result[group] = result.get(group, 0) + weight
    return result


async def start(node: Node, version: str, query: str = "", **options: Any) -> Any:
    return json.loads(await node.put(PATH + query, {"To": f"version={version}"}, **options))


async def act(node: Node, action: str, status: int = 200) -> str:
    method, body = ("DELETE", None) if action == "reset" else ("POST", {"Action": action})
    async with node.http.request(method, node.url + PATH, json=body) as response:
        assert response.status == status, await response.text()
        return await response.text()


async def remove(node: Node, version: str) -> None:
    await node.put("/v1/catalog/deregister", {"Node": version})


async def test_one_release_after_another(node: Node) -> None:
    await deploy(node, "plain")
    await start(node, "v2")
    assert shares(node) == {"plain v1": 100}
    assert "no healthy instance" in await act(node, "promote", 409)
    await deploy(node, "v2")
    await eventually(lambda: shares(node) == {"plain v1": 95, "v2": 5})
    await act(node, "promote")
    await deploy(node, "v3", "v4")
    assert shares(node) == {"v2": 100}
    for version, ending, old, new in (
        ("v3", "abort", "v2", "v2"),
        ("v3", "promote", "v2", "v3"),
        ("v4", "promote", "v3", "v4"),
    ):
        await start(node, version)
        await eventually(lambda: shop(node).canary.step)
        assert shares(node) == {old: 95, version: 5}
        assert await act(node, ending) == await act(node, ending)
        assert shares(node) == {new: 100}
    await act(node, "abort")
    assert shares(node) == {"v3": 100}
    assert "would get calls again" in await act(node, "reset", 409)
    await remove(node, "v4")
    await act(node, "reset")
    assert await node.get("/v1/config/service-resolver") == await node.get("/v1/canaries") == []


async def test_a_plain_deploy_still_works_and_a_rolled_back_version_gets_no_calls(node: Node) -> None:
    await deploy(node, "v2")
    await start(node, "v2")
    await act(node, "abort")
    await deploy(node, "v3")
    await remove(node, "v1")
    assert shares(node) == {"v3": 100}
    await start(node, "v4")
    await deploy(node, "v4")
    await remove(node, "v3")
    assert shares(node) == {"v4": 100}
    assert "all calls would fail" in await act(node, "abort", 409)


async def test_an_existing_resolver_is_kept_and_restored(node: Node) -> None:
    own = {
        "ConnectTimeout": "3s",
        "DefaultSubset": "live",
        "Subsets": {"live": {"Filter": "Service.Meta.env != test", "OnlyPassing": True}, "canary": {}},
        "Failover": {"live": {"Datacenters": ["dc2"]}},
    }
    await node.put("/v1/config", RESOLVER | own)
    routes = [{"Match": {"HTTP": {"PathPrefix": "/a"}}, "Destination": {"ServiceSubset": "live"}}]
    await node.put("/v1/config", {"Kind": "service-router", "Name": "shop", "Routes": routes})
    await node.put("/v1/catalog/register", instance("v0", env="test"))
    before = shop(node).entry("service-resolver")
    preview = await start(node, "v2", "?dry-run=true")
    assert (shop(node).entry("service-resolver"), shop(node).canary) == (before, None)
    assert "bypass the rollout" in preview["Warnings"][0]
    resolver = preview["Entries"][0]
    assert (resolver["ConnectTimeout"], resolver["Subsets"]["canary"]["OnlyPassing"]) == ("3s", True)
    assert resolver["Failover"]["stable"]["Targets"][0] == {"Datacenter": "dc2"}
    assert [row.service.id for row in shop(node).instances(resolver["Subsets"]["stable"]["Filter"])] == ["v1"]
    for _ in range(2):
        await start(node, "v2")
        assert RESOLVER | shop(node).entry("service-resolver") == resolver
        await act(node, "abort")
    await act(node, "reset")
    assert shop(node).entry("service-resolver") == before


async def test_a_manual_edit_pauses_and_is_kept_until_resumed(node: Node) -> None:
    await deploy(node, "v2")
    await start(node, "v2")
    await eventually(lambda: shop(node).canary.step)
    for kind in ("service-resolver", "service-splitter"):
        await node.put("/v1/config", await node.get(f"/v1/config/{kind}/shop"))
    assert not shop(node).edited_entry(shop(node).canary)
    await node.put("/v1/config", SPLITTER)
    await eventually(lambda: shop(node).canary.paused_by == "edit")
    await act(node, "pause")
    assert shares(node) == {"v1": 100}
    assert "service-splitter was changed manually" in json.dumps(await node.get("/v1/mesh/status"))
    await act(node, "resume")
    assert shares(node) == {"v1": 95, "v2": 5}


async def test_pod_labels_select_the_versions_of_a_kubernetes_service(node: Node) -> None:
    for name in ("prod-a", "k8s-sync-prod"):
        await node.put("/v1/catalog/register", {"Node": name, "Address": "10.0.0.1"})
    service = KubernetesService("prod", "shop", "orders", ("10.96.0.1",), (PortMapping("x", 80, 80),), {"app": "a"})
    commands = [
        c.UpsertAuthMethod(AuthMethod("k8s-prod", "kubernetes", MethodConfig(namespaces={"shop": {}}))),
        c.SetKubernetesServices("prod", (service,)),
    ]
    for id in "12":
        address = f"10.1.0.{id}"
        labels = {"app": "a", "app.kubernetes.io/version": f"{id}.0"}
        pod = KubernetesPod("prod-a", id, "k8s_shop_a", "prod", "shop", "a", (address,), labels)
        sidecar = {"kind": "connect-proxy", "address": address, "proxy": ServiceProxy(pod.service, id)}
        commands += [
            c.RegisterService(ServiceInstance(pod.node, id, pod.service, address=address, port=80)),
            c.RegisterService(ServiceInstance(pod.node, f"{id}-sidecar-proxy", "proxy", **sidecar)),
            c.SetKubernetesPods(pod.node, (pod,)),
        ]
    for command in commands:
        (await node.backend.apply(command)).unwrap()
    await node.put("/v1/config", HTTP | {"Name": "orders_shop"})
    body = {"To": "app.kubernetes.io/version=2.0"}
    status = json.loads(await node.put("/v1/canary/orders_shop", body))["Status"]
    assert status["Stable"]["HealthyInstances"] == status["Canary"]["HealthyInstances"] == 1


async def test_a_retried_start_succeeds_and_a_second_one_does_not(node: Node) -> None:
    for _ in range(2):
        await start(node, "v2", headers={"X-Lictor-Request-Id": "the-same-id"})
    assert "already rolling out" in await node.put(PATH, {"To": "version=v3"}, status=409)


THRESHOLDS = ("WarmUp", "ErrorMargin", "ClientErrorMargin", "P50Margin", "P95Margin")


async def test_thresholds_keep_the_defaults_that_a_request_omits(node: Node) -> None:
    defaults = (await start(node, "v2", "?dry-run=true"))["Status"]
    assert [defaults[name] for name in THRESHOLDS] == ["45s", "1.5x,1%", "1.2x,10%", "1.5x,10ms", "3x,100ms"]
    body = {"WarmUp": "2m", "ErrorMargin": ".5 %", "ClientErrorMargin": "2X", "P95Margin": "1s, 2.5x"}
    await node.put(PATH, {"To": "version=v2", **body})
    status = await node.get(PATH)
    assert [status[name] for name in THRESHOLDS] == ["2m0s", "1.5x,0.5%", "2x,10%", "1.5x,10ms", "2.5x,1s"]


async def test_invalid_thresholds_are_rejected(node: Node) -> None:
    for field, texts in {
        "WarmUp": ("-1s", "25h", "30"),
        "ErrorMargin": ("5", "5ms", "101%", "nan%", "0.5x", "2x,3x", "1%,2%", "2x,"),
        "P50Margin": ("50", "5%", "-1ms", "infx", "2x,"),
    }.items():
        for text in texts:
            assert "must be" in await node.put(PATH, {"To": "version=v2", field: text}, status=400), text
    assert shop(node).canary is None


async def test_a_rollout_survives_a_snapshot(node: Node) -> None:
    await start(node, "v2")
    canary = shop(node).canary
    restored = StateMachine()
    with node.backend.machine.snapshot() as snapshot:
        restored.restore(snapshot)
    assert restored.digest() == node.backend.machine.digest()
    assert not Service(restored.store, "shop").edited_entry(canary)


async def test_what_cannot_work_is_rejected(node: Node) -> None:
    for fields, text in (
        ({"To": "v2"}, "KEY=VALUE"),
        ({"To": 'a"b=c'}, "KEY=VALUE"),
        *(({"Steps": steps}, "rising percentages") for steps in ([], [100], [0, 5], [50, 25], [5, 100, 200])),
        ({"Every": "5"}, "no unit"),
        ({"Every": "0s"}, "must last"),
        ({"MinCalls": 0}, "number of calls"),
        ({"Sticky": "cookie"}, "cookie:NAME"),
        ({"Sticky": "header:a b"}, "Sticky"),
        ({"Stepz": [5]}, "Stepz"),
    ):
        assert text in await node.put(PATH, {"To": "version=v2"} | fields, status=400)
    assert "no instance" in await node.put("/v1/canary/shopp", {"To": "version=v2"}, status=409)
    for entry, text in (
        (HTTP | {"Protocol": "tcp"}, "TCP service"),
        (HTTP, "already gets all calls"),
        (RESOLVER | {"Redirect": {"Datacenter": "dc2"}}, "redirects"),
        (SPLITTER, "already split"),
    ):
        await node.put("/v1/config", entry)
        assert text in await node.put(PATH, {"To": "version=v1"}, status=409)
    assert "no canary rollout" in await act(node, "abort", 404)
