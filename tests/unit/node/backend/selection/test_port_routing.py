"""A service's port table outlasts its instances, and a call keeps its port at each target."""

from typing import Any

import pytest

from node.agent.proxy_config.envoy_limits import without_named_ports
from node.backend.selection.port_routing import PortRouting, target_key
from raftstate.entries import check_entry, compile_plan
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream
from raftstate.model.rows.port_table import PortTable
from raftstate.model.rows.ports import ServicePort, ports_from_pairs
from raftstate.state import commands as c
from tests.support.state.log import Log


def ports(**numbers: int) -> tuple[ServicePort, ...]:
    return ports_from_pairs(numbers.items())


TABLES = {
    "api": PortTable((ports(http=9000, admin=9001),), has_instances=True),
    "swapped": PortTable((ports(admin=9001, http=9000),), has_instances=True),
    "other": PortTable((ports(web=8000),), has_instances=True),
    "plain": PortTable(has_instances=True),
    "front": PortTable(),
}


def routing(service: str, kind: str = "resolver", own: PortTable | None = None, **fields: Any) -> PortRouting:
    entries = {
        ("proxy-defaults", "global"): {"Config": {"protocol": "http"}},
        (f"service-{kind}", service): check_entry(f"service-{kind}", service, fields),
    }
    plan = compile_plan(service, lambda *key: entries.get(key), "dc1")
    tables = {target_key(target): TABLES[target.service] for target in plan.targets.values()}
    return PortRouting(plan, own or TABLES[service], tables)


def named(found: PortRouting, port: str) -> dict[str, str]:
    return {target.service: target.port or "" for target in found.plan_for(port).targets.values()}


def routes(*services: str) -> list[Any]:
    return [{"Match": {"HTTP": {"PathPrefix": f"/{name}"}}, "Destination": {"Service": name}} for name in services]


def test_the_default_port_is_named_where_a_target_has_another_default() -> None:
    others = "swapped", "other", "plain"
    failover = routing("api", Failover={"*": {"Targets": [{"Service": name} for name in others]}})
    assert named(failover, "http") == {"api": "", "swapped": "http", "other": "http", "plain": ""}
    assert failover.default_ports("http") == {"api": "http", "swapped": "http", "other": "http"}
    router = routing("api", "router", Routes=routes(*others))
    assert named(router, "http") == {"api": "", "swapped": "http", "other": "", "plain": ""}
    assert router.default_ports("http") == {"api": "http", "swapped": "http"}
    assert named(router, "admin") == {"api": "admin"}


def test_envoy_keeps_the_targets_that_it_can_call() -> None:
    plan = routing("api", Failover={"*": {"Service": "swapped"}}).plan_for("http")
    targets = {id: (Endpoint("n", "10.0.0.1", 1, target.service, "1"),) for id, target in plan.targets.items()}
    upstream = without_named_ports(SidecarUpstream("api", "api", "", 0, plan=plan, targets=targets))
    assert [item.service for endpoints in upstream.targets.values() for item in endpoints] == ["api"]


def test_only_a_name_without_instances_takes_the_ports_of_its_targets() -> None:
    splits = [{"Weight": 100, "Service": "api"}]
    front = routing("front", "splitter", Splits=splits)
    assert (front.numbers(), front.accepts_any_number) == ({80: "", 9000: "", 9001: "admin"}, True)
    assert named(front, "admin") == {"api": "admin"}
    assert routing("plain", "splitter", Splits=splits).numbers() == {}
    router = routing("front", "router", Routes=routes("api", "other"))
    assert router.numbers() == {80: "", 8000: "", 9000: "", 9001: "admin"}


def test_a_number_keeps_its_meaning_until_the_service_is_gone() -> None:
    log = Log()
    log.node("n")
    log.sidecar("n", "proxy", "api")

    def numbers() -> dict[int, str]:
        return routing("api", own=log.ask("catalog.ports", service="API").value).numbers()

    log.service("n", "old", "api", port=7000)
    assert numbers() == {}
    log.service("n", "new", "api", ports=ports(http=9000, admin=80))
    expected = {80: "admin", 7000: "", 9000: ""}
    assert numbers() == expected
    log.service("n", "a-newer", "api", ports=ports(http=80))
    assert numbers() == expected, "the oldest declaration decides"
    for id in ("a-newer", "new", "proxy"):
        log.do(c.DeregisterService("n", id))
        assert numbers() == expected
    log.service("n", "new", "api", ports=ports(http=9000))
    assert numbers() == expected, "a retired port 80 does not fall back to the default"
    for id in ("old", "new"):
        log.do(c.DeregisterService("n", id))
    assert log.ask("catalog.ports", service="api").value == PortTable()


@pytest.mark.parametrize("invalid", [(), (ServicePort("a/b", 80, True),), (ServicePort("a", 80),)])
def test_a_peer_cannot_send_invalid_ports(invalid: tuple[ServicePort, ...]) -> None:
    table = PortTable((invalid, ports(http=1)), retired=(ServicePort("a/b", 2),))
    assert table.sanitized() == PortTable((ports(http=1),))


def test_pending_connections_end_only_if_the_default_port_has_moved() -> None:
    def upstream(default: str, numbers: dict[int, str]) -> SidecarUpstream:
        return SidecarUpstream("api.virtual", "api", "", 0, ports=numbers, default_ports={"api": default})

    before = upstream("admin", {9001: "", 9000: "http"})
    assert upstream("http", {9000: ""}).moves_default_of(before)
    assert upstream("admin", {9001: "http"}).moves_default_of(before)
    assert not upstream("admin", {9002: "", 9003: "http"}).moves_default_of(before)
