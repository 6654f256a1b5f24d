"""Virtual addresses follow the services of the mesh."""

from ipaddress import ip_address
from itertools import count
from typing import Any

import pytest
from msgspec import UNSET

from raftstate.model.proxy.transparent import (
    AMBIGUOUS,
    NAMESPACE_NOTE,
    VIRTUAL_V4,
    ClusterIpRoute,
    DirectInstance,
    MeshService,
    candidate_addresses,
)
from raftstate.model.rows.catalog import Check, ServiceProxy, TransparentProxy
from raftstate.state import commands as c
from raftstate.state.levels import KEY
from tests.support.state.log import Log


def services(log: Log) -> dict[str, MeshService]:
    return {row.name: row for row in log.ask("catalog.virtual_addresses").value}


def with_api(level: int = 2) -> Log:
    log = Log(level)
    log.node("n1")
    log.service("n1", "plain", "plain", port=80)
    log.sidecar("n1", "api-proxy", "api")
    return log


def test_an_address_is_released_with_the_last_sidecar_and_returns_with_the_service() -> None:
    log = with_api()
    ((name, row),) = services(log).items()
    assert (name, ip_address(row.address) in VIRTUAL_V4) == ("api", True)
    tagged = {"consul-virtual": {"Address": row.address, "Port": 20000}}
    assert log.ask("health.connect", service="api").value[0].service.tagged_addresses == tagged
    assert log.ask("catalog.node_rows", node="n1").value[1].tagged_addresses == {}, "agents compare these rows"
    log.sidecar("n1", "second", "API")
    assert ("virtual-addresses",) not in log.apply(c.DeregisterService("n1", "second")).touched
    log.do(c.DeregisterService("n1", "api-proxy"))
    assert not services(log)
    log.sidecar("n1", "other", "other")
    log.sidecar("n1", "api-proxy", "api")
    assert services(log)["api"].address == row.address != services(log)["other"].address


def test_services_whose_names_collide_keep_different_addresses() -> None:
    seen: dict[str, str] = {}
    second = next(
        name for number in count() if seen.setdefault(next(candidate_addresses(name := f"s{number}")), name) != name
    )
    first, log = seen[next(candidate_addresses(second))], with_api()
    log.sidecar("n1", "a", first)
    log.sidecar("n1", "b", second)
    before = services(log)
    assert before[first].address != before[second].address
    log.do(c.DeregisterService("n1", "a"))
    log.sidecar("n1", "c", second)
    assert services(log)[second] == before[second]


def test_existing_services_get_addresses_when_the_level_is_raised_or_an_older_backup_is_restored() -> None:
    older, newer = with_api(level=1), Log()
    assert not services(older)
    snapshot, restorer = older.machine.snapshot(), newer.machine.restorer()
    for chunk in snapshot:
        restorer.feed(chunk)
    restorer.finish(at=1)
    snapshot.close()
    older.do(c.KVSet(KEY, b"2"))
    assert services(older)["api"].address == services(newer)["api"].address


def test_entries_add_services_and_gateways_have_no_address() -> None:
    log = with_api()
    log.service("n1", "edge", "edge", kind="api-gateway")
    log.sidecar("n1", "edge-sidecar-proxy", "edge")
    log.do(c.SetConfigEntry("service-resolver", "alias", {"Redirect": {"Service": "api"}}))
    log.do(c.SetConfigEntry("service-resolver", "plain", {"ConnectTimeout": "1s"}))
    log.do(c.SetConfigEntry("service-defaults", "site", {"Destination": {"Addresses": ["A.example."], "Port": 443}}))
    assert {name: row.outside_mesh for name, row in services(log).items()} == {
        "api": False, "alias": False, "plain": True,
    }  # fmt: skip
    log.do(c.SetConfigEntry("terminating-gateway", "egress", {"Services": [{"Name": "*"}]}))
    rows = services(log)
    assert (rows["site"].hosts, rows["site"].port, rows["plain"].outside_mesh) == (("a.example",), 443, False)
    log.do(c.DeleteConfigEntry("terminating-gateway", "egress"))
    assert "site" not in services(log)


def test_a_registration_can_set_dialed_directly() -> None:
    log = with_api()
    proxy = ServiceProxy("plain", "plain", transparent_proxy=TransparentProxy(dialed_directly=True))
    log.service("n1", "plain-proxy", "plain-proxy", kind="connect-proxy", proxy=proxy)
    assert services(log)["plain"].instances == (DirectInstance("plain", "address-of-n1", 80),)


def test_a_manual_address_belongs_to_one_service() -> None:
    log = with_api()
    log.sidecar("n1", "db-proxy", "db")
    assert log.do(c.SetManualAddresses("plain", ("10.0.0.1",))) == {"Found": False, "UnassignedFrom": []}
    log.do(c.SetManualAddresses("db", ("10.0.0.1",)))
    log.do(c.DeregisterService("n1", "db-proxy"))
    assert services(log)["db"].manual_addresses == ("10.0.0.1",)
    assert log.do(c.SetManualAddresses("api", ("10.0.0.1",))) == {"Found": True, "UnassignedFrom": ["db"]}
    assert list(services(log)) == ["api"]
    for address in ("240.0.0.1", "127.0.0.1", "api.example"):
        assert address in log.refused(c.SetManualAddresses("api", (address,)))[1]


def test_each_cluster_replaces_only_its_own_routes_and_they_end_with_the_service() -> None:
    log = with_api(3)
    one, two = (ClusterIpRoute(f"k{at}", f"10.96.0.{at}", 80, instances=("api-1",)) for at in (1, 2))
    assert [log.do(c.SetClusterIpRoutes(name, "k1", (one,))) for name in ("plain", "api")] == [False, True]
    log.do(c.SetClusterIpRoutes("api", "k2", (two,)))
    log.sidecar("n1", "api-2-proxy", "api")
    assert services(log)["api"].routes == (one, two)
    log.do(c.SetClusterIpRoutes("api", "k1", ()))
    assert services(log)["api"].routes == (two,)
    for route in (two, ClusterIpRoute("k1", "web", 80), ClusterIpRoute("k1", "10.96.0.1", 0)):
        log.refused(c.SetClusterIpRoutes("api", "k1", (route,)))
    for id in ("api-proxy", "api-2-proxy"):
        log.do(c.DeregisterService("n1", id))
    assert services(log) == {}


def test_a_service_stays_in_the_mesh_without_sidecars_until_it_is_gone_or_permissive() -> None:
    for leave in (
        c.DeregisterService("n1", "plain"),
        c.SetConfigEntry("service-defaults", "plain", {"MutualTLSMode": "permissive"}),
    ):
        log = with_api()
        log.sidecar("n1", "plain-proxy", "plain")
        address = services(log)["plain"].address
        log.do(c.DeregisterService("n1", "plain-proxy"))
        assert (services(log)["plain"].address, services(log)["plain"].outside_mesh) == (address, False)
        log.do(leave)
        assert "plain" not in services(log)


DIRECT = TransparentProxy(dialed_directly=True)


def instance(log: Log, name: str, id: str, node: str = "n1", direct: Any = DIRECT, **fields: Any) -> None:
    """Register an instance on port 5432, and its sidecar ``ID-proxy``."""
    log.service(node, id, name, **{"port": 5432, **fields})
    proxy = ServiceProxy(name, id, transparent_proxy=direct)
    log.service(node, f"{id}-proxy", f"{name}-proxy", kind="connect-proxy", proxy=proxy)


def direct_ids(log: Log, name: str) -> list[str]:
    return [item.id for item in services(log)[name].instances]


@pytest.mark.parametrize("by_entry", [False, True])
def test_an_instance_is_dialed_directly_while_it_is_registered(by_entry: bool) -> None:
    log = with_api(level=3)
    log.do(c.SetConfigEntry("service-defaults", "db", {"TransparentProxy": {"DialedDirectly": by_entry}}))
    for id, port in (("db-1", 1), ("db-2", 2)):
        instance(log, "db", id, direct=UNSET if by_entry else DIRECT, port=port)
    for id in ("db-1", "db-2"):
        log.do(c.DeregisterService("n1", f"{id}-proxy"))
        assert sorted(direct_ids(log, "db")) == ["db-1", "db-2"]
    log.do(c.DeregisterService("n1", "db-1"))
    assert direct_ids(log, "db") == ["db-2"]
    log.do(c.SetConfigEntry("service-defaults", "db", {}))
    instance(log, "db", "db-2", direct=UNSET)
    assert direct_ids(log, "db") == []


def test_a_permissive_instance_without_a_sidecar_is_not_dialed_directly() -> None:
    log = with_api(level=3)
    instance(log, "db", "db-1")
    log.service("n1", "db-2", "db", port=2)
    log.do(c.SetConfigEntry("service-defaults", "db", {"MutualTLSMode": "permissive"}))
    assert direct_ids(log, "db") == ["db-1"]


def test_a_shared_address_leads_to_no_instance() -> None:
    log = with_api(level=3)
    log.service("n1", "orders-0", "orders", port=5432)  # left over from an earlier deployment
    instance(log, "orders", "orders-1")
    assert direct_ids(log, "orders") == ["orders-1"]
    instance(log, "users", "users-1")
    log.do(c.DeregisterService("n1", "users-1-proxy"))
    assert direct_ids(log, "orders") == direct_ids(log, "users") == [AMBIGUOUS]


def test_an_app_in_a_namespace_does_not_take_the_calls_to_the_hosts_port() -> None:
    log = with_api(level=3)
    instance(log, "db", "db-1", port=80)
    assert direct_ids(log, "db") == ["db-1"], "on the host's network, both names are one server"
    check = Check("n1", "stream", notes=f"{NAMESPACE_NOTE}-transparent", service_id="db-1-proxy")
    log.do(c.CatalogRegister(log.machine.store.nodes.rows["n1"], checks=(check,)))
    assert direct_ids(log, "db") == [AMBIGUOUS]


def test_instances_with_one_id_are_told_apart_by_node() -> None:
    log = with_api(level=3)
    log.node("n2")
    for node in ("n1", "n2"):
        instance(log, "db", "db", node)
    assert direct_ids(log, "db") == ["db@n1", "db@n2"]


def test_the_tagged_address_virtual_leads_to_a_service_unless_it_is_disputed() -> None:
    log = with_api(level=3)

    def tag(name: str, address: str) -> None:
        instance(log, name, name, direct=UNSET, tagged_addresses={"virtual": {"Address": address}})

    def addresses(name: str) -> tuple[tuple[str, ...], tuple[str, ...]]:
        return services(log)[name].manual_addresses, services(log)[name].ambiguous_addresses

    tag("db", "2001:DB8::0:1")
    log.do(c.DeregisterService("n1", "db-proxy"))
    assert addresses("db") == (("2001:db8::1",), ())
    tag("cache", "2001:db8::1")
    assert addresses("db") == addresses("cache") == ((), ("2001:db8::1",))
    log.do(c.SetManualAddresses("cache", ("2001:db8::1",)))
    assert (addresses("db"), addresses("cache")) == (((), ()), (("2001:db8::1",), ()))
    instance(log, "orders", "orders-1", address="10.0.0.7")
    for address in ("10.0.0.7", "127.0.0.1", services(log)["api"].address, "db.example"):
        tag("db", address)
        assert addresses("db") == ((), ())


def test_a_sidecars_tagged_address_outlasts_it() -> None:
    log = with_api(level=3)
    fields = {"kind": "connect-proxy", "proxy": ServiceProxy("plain", "plain")}
    log.service("n1", "proxy", "proxy", tagged_addresses={"virtual": {"Address": "10.9.0.5"}}, **fields)
    log.do(c.DeregisterService("n1", "proxy"))
    assert services(log)["plain"].manual_addresses == ("10.9.0.5",)
    log.service("n1", "proxy", "proxy", **fields)
    assert services(log)["plain"].manual_addresses == ()


def test_the_spelling_in_lower_case_has_the_address_while_it_has_a_sidecar() -> None:
    log = Log(10)
    log.node("n1")
    log.sidecar("n1", "first", "DB")
    log.sidecar("n1", "second", "db")
    address = services(log)["DB"].address
    log.do(c.KVSet(KEY, b"11"))
    assert services(log)["db"].address == address
    log.do(c.DeregisterService("n1", "second"))
    assert services(log)["DB"].address == address
    log.sidecar("n1", "second", "db")
    log.sidecar("n1", "third", "DB")
    assert services(log)["db"].address == address
