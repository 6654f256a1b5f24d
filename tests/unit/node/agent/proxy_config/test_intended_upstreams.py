"""Which upstreams an Envoy in transparent mode gets."""

import pytest

from node.agent.proxy_config.intended_upstreams import intended_upstreams, remote_aliases
from raftstate.model.proxy.transparent import DirectInstance, MeshService
from raftstate.model.rows.catalog import ServiceProxy, Upstream
from raftstate.model.rows.intention import Intention

SERVICES = (
    MeshService("api", "240.0.0.1"),
    MeshService("cache", "240.0.0.2"),
    MeshService("db", "240.0.0.3", instances=(DirectInstance("db-1", "192.0.2.1", 5432),)),
)
DB = ["db.virtual", "db.virtual/db-1"]


@pytest.mark.parametrize(
    ("intentions", "default_allow", "expected"),
    [
        ([], False, []),
        ([], True, ["api.virtual", "cache.virtual", *DB]),
        ([Intention("web", "db", action="deny")], True, ["api.virtual", "cache.virtual"]),
        ([Intention("*", "api", action="allow"), Intention("web", "*", action="deny")], True, ["api.virtual"]),
        ([Intention("web", "db-1", destination_service="db", action="allow")], False, DB),
        # Named services come first, so that the limit on upstreams drops others.
        ([Intention("web", "db", action="allow")], True, [*DB, "api.virtual", "cache.virtual"]),
    ],
)
def test_upstreams_follow_intentions(intentions: list[Intention], default_allow: bool, expected: list[str]) -> None:
    proxy = ServiceProxy(destination_service_name="web", destination_service_id="web-1")
    assert list(intended_upstreams(proxy, SERVICES, intentions, default_allow)) == expected


def test_a_declared_upstream_needs_no_intention() -> None:
    proxy = ServiceProxy(destination_service_name="web", upstreams=(Upstream("api"),))
    assert list(intended_upstreams(proxy, SERVICES, [], default_allow=False)) == ["api.virtual"]


def test_imported_services_need_no_intention_and_come_last_unless_declared() -> None:
    imported = [MeshService(f"{name}@eu.peer", "240.0.0.9", imported=True) for name in ("a", "b")]
    proxy = ServiceProxy(destination_service_name="web", upstreams=(Upstream("b", destination_peer="eu"),))
    names = intended_upstreams(proxy, (*imported, *SERVICES), [Intention("web", "cache", action="allow")], False)
    assert list(names) == ["cache.virtual", "b@eu.peer.virtual", "a@eu.peer.virtual"]


@pytest.mark.parametrize(
    ("resolver", "has_instances", "is_upstream"),
    [
        ({"Redirect": {"Service": "db", "Datacenter": "dc2"}}, False, True),
        ({"Redirect": {"Peer": "eu"}}, True, True),
        ({"Failover": {"*": {"Datacenters": ["dc2"]}}}, False, True),
        ({"Failover": {"*": {"Targets": [{"Service": "db"}, {"Peer": "eu"}]}}}, False, True),
        ({"Failover": {"*": {"Datacenters": ["dc2"]}}}, True, False),
        ({"Redirect": {"Service": "db"}}, False, False),
    ],
)
def test_a_name_for_a_service_in_another_cluster_needs_no_intention(
    resolver: dict[str, object], has_instances: bool, is_upstream: bool
) -> None:
    services = [MeshService("api", "240.0.0.1", had_sidecars=has_instances)]
    aliases = remote_aliases([{"Name": "api", **resolver}], services)
    names = intended_upstreams(ServiceProxy(destination_service_name="web"), services, [], False, aliases)
    assert list(names) == ["api.virtual"] * is_upstream
