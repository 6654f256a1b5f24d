"""The plans of catalog sync: what is written, and what is left alone."""

from typing import Any

import msgspec
import pytest

from node.processes.kubernetes.annotations import MANAGED_BY, PREFIX, SYNC, Invalid
from node.processes.kubernetes.objects import EndpointSlice, Service
from node.processes.kubernetes.pod_settings import PodSettings
from node.processes.kubernetes.sync.instances import Instance, Selection
from node.processes.kubernetes.sync.to_catalog import CatalogPlan
from node.processes.kubernetes.sync.to_kubernetes import Health, plan_service
from raftstate.model.rows.ports import ServicePort

Json = dict[str, Any]
PORTS = [{"name": "http", "port": 80, "nodePort": 30080}]
SELECTION = Selection("prod", frozenset({"a", "b"}))


def put(
    plan: CatalogPlan,
    namespace: str = "a",
    *,
    pods: tuple[bool, ...] = (True,),
    injected: dict[str, PodSettings] | None = None,
    annotations: Json | None = None,
    metadata: Json | None = None,
    **spec: Any,
) -> None:
    """Record the Service ``web``. ``pods`` is the readiness of its endpoints, whose UIDs are 0, 1, …"""
    own = {
        "name": "web",
        "namespace": namespace,
        "annotations": {PREFIX + key: text for key, text in (annotations or {}).items()},
    }
    spec = {"ports": PORTS, "clusterIPs": ["10.96.0.9"], **spec}
    status = {"loadBalancer": {"ingress": [{"hostname": "lb.example"}]}}
    service = msgspec.convert({"metadata": own | (metadata or {}), "spec": spec, "status": status}, Service)
    endpoints = [
        {
            "addresses": [f"10.0.0.{at}"],
            "conditions": {"ready": ready},
            "nodeName": "n",
            "targetRef": {"uid": str(at)},
        }
        for at, ready in enumerate(pods)
    ]
    ports = [{"name": port["name"], "port": port["port"] + 8000} for port in spec["ports"]]
    slices = [msgspec.convert({"endpoints": endpoints, "ports": ports}, EndpointSlice)]
    plan.update(service.key, service, slices, injected or {}, {"n": "192.0.2.1"})


def write(plan: CatalogPlan) -> list[tuple[str, str]]:
    """Apply the changes, and return the kind and verb of each operation."""
    changes = plan.changes()
    for change in changes:
        plan.written(change)
    return [(kind, op[kind]["Verb"]) for change in changes for op in change.operations("node") for kind in op]


def wanted(selection: Selection = SELECTION, **fields: Any) -> list[tuple[str, str, int, bool | None]]:
    put(plan := CatalogPlan(selection), **fields)
    rows = (change.new for change in plan.changes() if change.new)
    return sorted((row.instance.service, row.instance.address, row.instance.port, row.is_ready) for row in rows)


def test_each_type_of_service_has_its_addresses() -> None:
    assert wanted(pods=(True, False)) == [("web", "10.0.0.0", 8080, True), ("web", "10.0.0.1", 8080, False)]
    assert wanted(type="NodePort", pods=(True, False)) == [("web", "192.0.2.1", 30080, True)]
    assert wanted(type="LoadBalancer", pods=(False,)) == [("web", "lb.example", 80, False)]
    assert wanted(externalIPs=["192.0.2.9"], annotations={"service-port": "81"}) == [("web", "192.0.2.9", 81, True)]
    suffixed = Selection("prod", frozenset("a"), by_default=False, namespace_suffix=True)
    assert wanted(suffixed, annotations={"service-sync": "true"}) == [("web-a", "10.0.0.0", 8080, True)]


def test_what_is_not_selected_is_not_synced() -> None:
    assert wanted(namespace="unlisted") == wanted(injected={"0": PodSettings("prod", "web")}) == []
    assert wanted(metadata={"labels": {MANAGED_BY: SYNC}}) == wanted(annotations={"service-sync": "false"}) == []
    assert wanted(Selection("prod", frozenset("a"), by_default=False)) == []
    assert wanted(Selection("prod", frozenset("a"), pod_addresses=False)) == []


@pytest.mark.parametrize(
    "annotations", [{"service-name": "consul"}, {"service-name": "db-sidecar-proxy"}, {"service-port": "missing"}]
)
def test_an_invalid_service_is_reported_until_it_is_corrected(annotations: Json) -> None:
    put(plan := CatalogPlan(SELECTION), annotations=annotations)
    assert (write(plan), "Service a/web is not synced" in str(plan.problems)) == ([], True)
    put(plan)
    assert (len(write(plan)), plan.problems) == (2, {})


@pytest.mark.parametrize("port", ["admin", "81"])
@pytest.mark.parametrize(
    "typo",
    [
        {"service-weight": "abc"},
        {"service-port": "amdin"},
        {"service-sync": "ture"},
        {"service-name": "k8s-sync-x"},
        {"service-meta-a.b": "c"},
    ],
)
def test_a_typo_keeps_the_last_valid_setting_even_after_a_restart(typo: Json, port: str) -> None:
    valid = {"service-name": "shop", "service-weight": "3", "service-port": port, "service-meta-team": "x"}
    ports, selection = [*PORTS, {"name": "admin", "port": 81}], Selection("p", frozenset("a"), namespace_suffix=True)
    put(first := CatalogPlan(selection), ports=ports, annotations=valid)
    (change,) = first.changes()
    assert change.new is not None
    (plan := CatalogPlan(selection)).load([change.new.instance], {change.id: True})
    put(plan, ports=ports, annotations=valid | typo)
    assert (write(plan), "Service a/web" in str(plan.problems)) == ([], True)
    put(plan, ports=ports, annotations=valid | typo, pods=(False, True))
    assert sorted(write(plan)) == [("Check", "set"), ("Check", "set"), ("Service", "set")]
    put(plan, ports=ports, annotations=valid, pods=(False, True))
    assert (write(plan), plan.problems) == ([], {})


def test_a_new_service_is_synced_without_an_invalid_weight_or_metadata() -> None:
    assert wanted(annotations={"service-weight": "abc", "service-meta-a.b": "c"}) == wanted()


def test_several_ports_become_named_ports() -> None:
    ports = [*PORTS, {"name": "dns", "port": 53}, {"name": "dns-udp", "port": 53}]
    put(plan := CatalogPlan(SELECTION), ports=ports, annotations={"service-port": "dns"})
    (change,) = plan.changes()
    assert change.new is not None
    assert change.new.instance.ports == (ServicePort("dns", 8053, True), ServicePort("http", 8080))


def test_ports_may_be_named_by_their_numbers() -> None:
    put(plan := CatalogPlan(SELECTION), ports=[{"name": "80", "port": 80}, {"name": "81", "port": 81}])
    (change,) = plan.changes()
    assert change.new is not None
    assert [port.name for port in change.new.instance.ports] == ["port_80", "port_81"]


def test_only_differences_are_written_and_only_own_rows_are_deleted() -> None:
    plan = CatalogPlan(SELECTION)
    rows = [Instance(id, "web", meta={"k8s-cluster": id}) for id in ("prod", "other")]
    plan.load([*rows, Instance("plain", "web")], {})
    assert [(change.id, change.new) for change in plan.changes()] == [("prod", None)]
    plan.load([], {})
    put(plan)
    assert write(plan) == [("Service", "set"), ("Check", "set")]
    put(plan)
    assert write(plan) == []
    put(plan, pods=(False,))
    assert write(plan) == [("Check", "set")]
    plan.update(("a", "web"), None, [], {}, {})
    assert write(plan) == [("Service", "delete")]


def test_the_first_namespace_keeps_a_name_even_against_an_older_service() -> None:
    put(plan := CatalogPlan(SELECTION), "b", metadata={"creationTimestamp": "2"})
    write(plan)
    put(plan, "a", metadata={"creationTimestamp": "1"})
    assert (write(plan), "a/web is not synced, because the namespace b" in plan.problems["web"]) == ([], True)
    plan.update(("b", "web"), None, [], {}, {})
    assert (len(write(plan)), plan.problems) == (3, {})


def test_a_cluster_ip_keeps_its_route_while_a_deleted_pod_is_listed() -> None:
    put(plan := CatalogPlan(SELECTION), injected={"0": PodSettings("prod", "api", 8080)})
    put(plan)
    assert (write(plan), [item.service for item in plan.cluster_ips.values()]) == ([], ["api"])
    put(plan, pods=())
    assert (plan.cluster_ips, plan.problems) == ({}, {})


def health(address: str, port: int, status: str = "passing") -> Health:
    service = {"ID": "a", "Service": "db", "Address": address, "Port": port}
    return msgspec.convert(
        {"Node": {"Node": "n", "Address": "192.0.2.1"}, "Service": service, "Checks": [{"Status": status}]}, Health
    )


def test_a_service_gets_one_slice_for_each_family_and_port() -> None:
    rows = [health("", 81), health("192.0.2.2", 80, "critical"), health("2001:db8::1", 80), health("127.0.0.1", 80)]
    first, *others = (msgspec.to_builtins(write.body) for write in plan_service("x", "db", rows, None, []))
    service, slices = msgspec.convert(first, Service), msgspec.convert(others, list[EndpointSlice])
    assert [port.port for port in service.spec.ports] == [80]
    assert [(item.address_type, item.ports[0].port, item.endpoints[0].conditions.ready) for item in slices] == [
        ("IPv4", 81, True),
        ("IPv4", 80, False),
        ("IPv6", 80, True),
    ]
    assert plan_service("x", "db", rows, service, slices) == []
    assert [write.method for write in plan_service("x", "db", [], service, slices)] == ["DELETE"] * 4


def test_objects_of_others_are_never_changed() -> None:
    assert plan_service("x", "db", [], Service(), [EndpointSlice()]) == []
    for name, rows, service, reason in (
        ("db", [health("", 80)], Service(), "already has a Service"),
        ("my_db", [health("", 80)], None, "not a valid name"),
        ("db", [health("db.example", 80)], None, "pods can reach"),
    ):
        with pytest.raises(Invalid, match=reason):
            plan_service("x", name, rows, service, [])
