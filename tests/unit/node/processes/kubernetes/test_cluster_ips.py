"""A ClusterIP reaches only the pods that its Service selects, at its ``targetPort``, or else nothing."""

from typing import Any

import msgspec
import pytest

from node.processes.kubernetes.mutation import Injection, mutate
from node.processes.kubernetes.objects import EndpointSlice, Pod, Service
from node.processes.kubernetes.pod_settings import PodSettings
from node.processes.kubernetes.pod_status import settings_of
from node.processes.kubernetes.sync.cluster_ips import AddressRow, Routing, plan_routes, routing_of
from raftstate.model.proxy.transparent import ClusterIpRoute

IP = "10.96.0.9"
PORTS = [{"name": "http", "containerPort": 8080}, {"name": "admin", "containerPort": 9090}]


def injected(account: str = "api", ports: list[Any] = PORTS, **annotations: str) -> PodSettings:
    """Return what sync reads from a pod that the injector has admitted."""
    annotations = {"connect_inject": "true", **annotations}
    metadata = {"annotations": {f"consul.hashicorp.com/{k.replace('_', '-')}": v for k, v in annotations.items()}}
    spec = {"serviceAccountName": account, "containers": [{"name": "app", "ports": ports}]}
    patch, _ = mutate({"metadata": metadata, "spec": spec}, Injection("prod", "image", "/run"), "secret")
    (containers,) = (item["value"] for item in patch if item["path"] == "/spec/initContainers")
    settings = settings_of(msgspec.convert({"spec": {"initContainers": containers}}, Pod))
    assert settings is not None
    return settings


def routing(
    pods: dict[str, PodSettings], selected: dict[str, dict[int, int]], unready: tuple[str, ...] = (), **spec: Any
) -> Routing | None:
    """``selected`` has each selected pod's ``targetPort`` by the Service's port. All pods are named ``pod``."""
    numbers = sorted({number for ports in selected.values() for number in ports})
    spec = {"clusterIPs": [IP], "ports": [{"name": f"p{number}", "port": number} for number in numbers], **spec}
    slices = [
        {
            "endpoints": [
                {
                    "addresses": ["10.0.0.1"],
                    "targetRef": {"name": "pod", "uid": uid},
                    "conditions": {"ready": uid not in unready},
                }
            ],
            "ports": [{"name": f"p{number}", "port": target} for number, target in ports.items()],
        }
        for uid, ports in selected.items()
    ]
    service = msgspec.convert({"metadata": {"namespace": "shop", "name": "api"}, "spec": spec}, Service)
    return routing_of(service, msgspec.convert(slices, list[EndpointSlice]), pods, "prod")


def route(port: int, *uids: str, name: str = "", cluster: str = "prod", address: str = IP) -> ClusterIpRoute:
    return ClusterIpRoute(cluster, address, port, name, tuple(f"pod-{uid}" for uid in uids))


def test_other_pods_of_the_service_account_are_left_out() -> None:
    pods = {"primary": injected(), "replica": injected(), "worker": injected(ports=PORTS[1:])}
    assert routing(pods, {"primary": {80: 8080}}) == Routing("api", (route(80, "primary"),))


def test_each_port_leads_to_its_target_port() -> None:
    pods = {"a": injected(connect_service_port="http,admin")}
    expected = route(8080, "a", name="admin"), route(9090, "a")
    assert routing(pods, {"a": {8080: 9090, 9090: 8080}}) == Routing("api", expected)


def test_a_named_target_port_may_have_another_number_in_each_pod() -> None:
    pods = {"old": injected(), "new": injected(ports=PORTS[1:])}
    assert routing(pods, {"old": {80: 8080}, "new": {80: 9090}}) == Routing("api", (route(80, "new", "old"),))


@pytest.mark.parametrize(
    ("ports", "annotation", "advice"),
    [(PORTS, "", "8080,9102"), ([], "", "8080,9102"), (PORTS, "admin:81,http", "9090:81,8080,9102")],
)
def test_a_target_port_that_is_not_served_is_refused_with_advice_that_works(
    ports: list[Any], annotation: str, advice: str
) -> None:
    selected = {"a": {80: 8080, 81: 9102}}
    before = routing({"a": injected(ports=ports, connect_service_port=annotation)}, selected)
    assert before is not None
    assert (before.routes[1], "are refused" in before.problem) == (route(81), True)
    assert before.problem.endswith(f'connect-service-port: "{advice}"')
    after = routing({"a": injected(ports=ports, connect_service_port=advice)}, selected)
    assert after is not None
    assert ([item.instances for item in after.routes], after.problem) == ([("pod-a",)] * 2, "")


@pytest.mark.parametrize("annotation", ["http", "admin,http"])
def test_a_pod_that_would_deliver_to_another_port_is_left_out_and_reported(annotation: str) -> None:
    usual = injected(connect_service_port="http,admin")
    pods = {"a": usual, "b": usual, "odd": injected(connect_service_port=annotation)}
    result = routing(pods, {uid: {81: 9090} for uid in pods})
    assert result is not None
    assert (result.routes, "miss some pods" in result.problem) == ((route(81, "a", "b", name="admin"),), True)


def test_pods_of_two_service_accounts_are_refused() -> None:
    result = routing({"a": injected(), "b": injected("canary")}, {"a": {80: 8080}, "b": {80: 8080}})
    assert result is not None
    assert (result.routes, "several mesh services (api, canary)" in result.problem) == ((route(80),), True)


def test_what_does_not_pass_a_sidecar_is_left_to_kubernetes() -> None:
    pods = {"a": injected(transparent_proxy_exclude_inbound_ports="9090")}
    assert routing(pods, {"a": {80: 8080, 81: 9090}}) == Routing("api", (route(80, "a"),))
    assert routing(pods, {"plain": {80: 8080}}) is None
    assert routing(pods, {"a": {80: 8080}}, clusterIPs=["None"]) is None
    assert routing(pods, {"a": {53: 53}}, ports=[{"name": "p53", "port": 53, "protocol": "UDP"}]) is None


def test_a_rollout_that_adds_or_removes_the_sidecar_leaves_calls_to_the_ready_pods() -> None:
    pods, selected = {"new": injected()}, {"new": {80: 8080}, "plain": {80: 8080}}
    assert routing(pods, selected, unready=("new",)) is None
    for unready in ((), ("plain",), ("new", "plain")):
        assert routing(pods, selected, unready) == Routing("api", (route(80, "new"),))


def test_only_differences_are_written_and_addresses_of_others_stay() -> None:
    foreign = route(80, "x", cluster="other", address="10.96.0.2")
    wanted = [
        Routing("api", (route(80, "new"), route(80, address="10.96.0.1"), route(81, address="10.96.0.2"))),
        Routing("starting", (route(80, address="10.96.0.3"),)),
    ]
    db = AddressRow("db", frozenset({"10.96.0.1"}), frozenset({foreign}))
    old = AddressRow("old", routes=frozenset({route(80, "old")}))
    changes, problems = plan_routes(wanted, [AddressRow("api"), db, old], "prod")
    assert changes == {"api": {route(80, "new")}, "old": set()}
    assert ["is already an address of db" in item for item in problems] == [True, True]
    assert plan_routes(wanted, [AddressRow("api", routes=changes["api"]), db], "prod")[0] == {}
