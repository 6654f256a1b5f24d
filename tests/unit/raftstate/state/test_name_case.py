"""Names that differ only in case, and the other outcomes that feature level 8 takes from Consul."""

from typing import Any

import pytest

from node.agent.proxy_config.mesh_gateway import _subsets_by_service
from node.backend.selection.proxy_settings import selector
from node.server.traffic.canary.service import Service
from raftstate.model.rows.catalog import Check, Node, ServiceInstance
from raftstate.model.rows.kv import Session
from raftstate.model.rows.new_defaults import NAMES_IGNORE_CASE, NewDefault
from raftstate.state import commands as c
from raftstate.state.virtual_addresses import VirtualAddresses
from tests.support.state.log import Log

AS_CONSUL_LEVEL = 8
LEVELS = pytest.mark.parametrize("level", [AS_CONSUL_LEVEL - 1, AS_CONSUL_LEVEL])


def opt_in(default: NewDefault = NAMES_IGNORE_CASE) -> c.SetConfigEntry:
    return c.SetConfigEntry("mesh", "mesh", {"NewDefaults": {default.name: True}})


def defaults(name: str, protocol: str = "http") -> c.SetConfigEntry:
    return c.SetConfigEntry("service-defaults", name, {"Protocol": protocol})


def external(name: str, address: str = "10.0.0.1", id: str = "") -> c.CatalogRegister:
    return c.CatalogRegister(Node(name, address, id), checks=(Check(name, "up"),), external=True)


@LEVELS
@pytest.mark.parametrize(("asked", "stored"), [("db", "Db"), ("Db", "db"), ("DB", "Db")])
def test_a_watch_follows_another_spelling_as_it_comes_and_goes(level: int, asked: str, stored: str) -> None:
    log = Log(level)
    queries = {name: {"service": asked} for name in ("health.service", "health.connect", "health.checks")}
    queries |= {name: {"node": asked} for name in ("catalog.node", "health.node")}
    instance = ServiceInstance(stored, "i", stored, connect_native=True)
    register = c.CatalogRegister(Node(stored, "10.0.0.1"), instance, (Check(stored, "up", service_id="i"),))
    for command in (register, c.DeregisterNode(stored)):
        before = {name: log.ask(name, **params) for name, params in queries.items()}
        applied = log.apply(command)
        for name, params in queries.items():
            after = log.ask(name, **params)
            assert after.value != before[name].value
            assert after.index == applied.index
            assert applied.touched & set(before[name].watch)


def test_an_entry_applies_to_another_spelling_only_with_the_new_default() -> None:
    log = Log()
    log.do(defaults("db"))
    log.do(c.SetConfigEntry("service-resolver", "db", {"Subsets": {"v1": {}}, "DefaultSubset": "v1"}))
    listener = {"Port": 80, "Protocol": "http", "Services": [{"Name": "DB"}]}
    log.do(c.SetConfigEntry("ingress-gateway", "edge", {"Listeners": [listener]}))

    def subsets() -> list[str]:
        plans = log.ask("discovery.chain", service="DB"), log.ask("gateway.plan", service="/edge/80")
        return [target.subset for plan in plans for target in plan.value.targets.values() if target.service == "DB"]

    before = log.ask("config.get", kind="service-defaults", name="DB")
    assert (before.value, subsets()) == (None, ["", ""])
    assert log.apply(opt_in()).touched & set(before.watch)
    assert subsets() == ["v1", "v1"]
    log.do(c.SetConfigEntry("service-router", "db", {"Routes": []}))
    assert "requires an HTTP protocol" in log.refused(defaults("DB", "tcp"))[1]
    log.do(defaults("DB", "grpc"))
    assert [row["Name"] for row in log.ask("config.list", kind="service-defaults").value] == ["DB"]


def test_stored_twins_stay_separate_with_the_new_default() -> None:
    log = Log()
    for command in (defaults("db"), defaults("DB"), external("n2"), external("N2"), opt_in()):
        log.do(command)
    log.do(defaults("db", "grpc"))
    log.do(external("n2", "10.0.0.2"))
    assert [log.ask("discovery.chain", service=name).value.protocol for name in ("db", "DB")] == ["grpc", "http"]
    deletion = c.TxnNode("delete", Node("N2", ""))
    log.do(c.Txn((deletion, deletion)))
    assert [(row.node, row.address) for row in log.ask("catalog.nodes").value] == [("n2", "10.0.0.2")]


def test_writes_reach_the_stored_node_but_an_agent_keeps_its_own_name() -> None:
    log = Log()
    for command in (opt_in(), external("n2"), external("N2", "10.0.0.2")):
        log.do(command)
    log.do(c.Txn((c.TxnService("set", ServiceInstance("N2", "web", "web")),)))
    log.do(c.SessionCreate(Session(id="s", node="N2", node_checks=())))
    assert [row.node for row in log.ask("session.node", node="N2").value] == ["n2"]
    log.node("N2")
    stored = log.ask("catalog.node", node="n2").value
    assert (stored.node.address, list(stored.services)) == ("10.0.0.2", ["web"])


@LEVELS
def test_delete_cas_of_an_absent_row_rolls_back(level: int) -> None:
    rows: dict[Any, Any] = {
        c.TxnNode: Node("n", ""),
        c.TxnService: ServiceInstance("n", "a", "a"),
        c.TxnCheck: Check("n", "a"),
    }
    for kind, row in rows.items():
        log = Log(level)
        log.do(c.Txn((c.TxnKV("set", "a", b"1"), kind("delete-cas", row, 5))))
        assert (log.ask("kv.get", key="a").value is None) == (level == AS_CONSUL_LEVEL)


@LEVELS
def test_only_an_external_node_can_return_with_a_new_id(level: int) -> None:
    log = Log(level)
    log.do(external("rack", id="1"))
    assert (log.apply(external("rack", id="2")).refusal is None) == (level == AS_CONSUL_LEVEL)
    log.node("host", id="3")
    assert "is reserved" in log.refused(external("host", id="4"))[1]


@LEVELS
def test_a_split_name_takes_the_protocol_of_its_targets(level: int) -> None:
    log = Log(level)
    log.do(defaults("blue"))
    splits = [{"Weight": 50, "Service": name} for name in ("blue", "green")]
    splitter = c.SetConfigEntry("service-splitter", "shop", {"Splits": splits})
    assert "must be the same" in log.refused(splitter)[1]
    log.do(defaults("green"))
    log.apply(splitter)
    assert log.ask("discovery.chain", service="shop").value.protocol == ("http" if level == AS_CONSUL_LEVEL else "")


def test_a_subset_negates_each_check() -> None:
    log = Log()
    log.node("n1")
    log.sidecar("n1", "proxy", "db")
    log.do(c.RegisterCheck(Check("n1", "slow", status="warning", service_id="proxy")))
    resolver = {"Subsets": {"slow": {"Filter": 'Checks.Status != "passing"'}}, "DefaultSubset": "slow"}
    (instance,) = log.ask("health.connect", service="db").value
    log.do(c.SetConfigEntry("service-resolver", "db", resolver))
    (target,) = log.ask("discovery.chain", service="db").value.targets.values()
    assert selector(target)(instance)


def test_a_split_to_another_spelling_of_its_own_name_is_not_split_again() -> None:
    log = Log()
    splits = [{"Weight": 90, "Service": "DB"}, {"Weight": 10, "Service": "next"}]
    for command in (opt_in(), defaults("db"), defaults("next")):
        log.do(command)
    log.do(c.SetConfigEntry("service-splitter", "db", {"Splits": splits}))
    plan = log.ask("discovery.chain", service="db").value
    assert [split.weight for split in plan.nodes[plan.start].splits] == [90, 10]


def test_a_virtual_address_follows_an_entry_in_another_spelling() -> None:
    log = Log()
    log.node("n1")
    log.sidecar("n1", "proxy", "DB")
    direct = c.SetConfigEntry("service-defaults", "db", {"TransparentProxy": {"DialedDirectly": True}})
    for command, is_direct in ((direct, False), (opt_in(), True), (defaults("Db"), False), (direct, True)):
        log.do(command)
        assert log.machine.store.of(VirtualAddresses).rows["db"].dialed_directly == is_direct


def test_a_terminating_gateway_serves_a_destination_in_another_spelling() -> None:
    log = Log()
    log.node("n1")
    log.sidecar("n1", "proxy", "out")
    log.do(c.SetConfigEntry("terminating-gateway", "out", {"Services": [{"Name": "*"}]}))
    log.do(c.SetConfigEntry("service-defaults", "db", {"Destination": {"Addresses": ["db.test"], "Port": 5432}}))
    assert len(log.ask("catalog.connect", service="db").value) == 1
    before = log.ask("catalog.connect", service="DB")
    assert not before.value
    assert log.apply(opt_in()).touched & set(before.watch)
    assert len(log.ask("catalog.connect", service="DB").value) == 1


def test_a_canary_rewrites_the_resolver_in_its_stored_spelling() -> None:
    log = Log()
    log.do(opt_in())
    log.do(c.SetConfigEntry("service-resolver", "db", {"ConnectTimeout": "1s"}))
    log.do(Service(log.machine.store, "DB").batch_for({"service-resolver": {"ConnectTimeout": "2s"}}))
    assert [row["ConnectTimeout"] for row in log.ask("config.list", kind="service-resolver").value] == ["2s"]


def test_a_mesh_gateway_routes_the_subsets_of_twin_resolvers() -> None:
    resolvers = [{"Name": name, "Subsets": {"own": {"Filter": f"{name} in Service.Tags"}}} for name in ("DB", "db")]
    assert _subsets_by_service(resolvers) == {"db": (("DB in Service.Tags", False), ("db in Service.Tags", False))}
