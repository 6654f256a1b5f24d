"""Virtual addresses follow the services of the mesh."""

from __future__ import annotations

from ipaddress import ip_address
from itertools import count

from raftstate.model.catalog import ServiceProxy
from raftstate.model.transparent import VIRTUAL_V4, DirectInstance, MeshService, TransparentProxy
from raftstate.state import commands as c
from raftstate.state.levels import KEY, required_level
from raftstate.state.virtual_addresses import candidate_addresses
from tests.support.state_log import Log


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
    assert required_level(c.RegisterService(log.machine.store.services.rows["n1", "plain-proxy"])).level == 2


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
