"""An upstream does not call the instance whose app has the address of its own listener."""

from types import SimpleNamespace

import pytest

from node.agent.local import SidecarOrigin
from node.agent.proxy_config.loops import apps_at_listener, without_loops
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream
from raftstate.model.rows.catalog import ServiceProxy

HERE = Endpoint("a", "10.0.0.1", 20000, "db", "db")
ELSEWHERE = Endpoint("b", "10.0.0.2", 20000, "db", "db")


def upstream(address="127.0.0.1", **fields):
    return SidecarUpstream("db", "db", address, 5432, **fields)


def sidecar(name, port, **origin):
    proxy = ServiceProxy(destination_service_name=name, destination_service_id=name, local_service_port=port)
    return SimpleNamespace(row=SimpleNamespace(proxy=proxy), origin=SidecarOrigin(**origin))


@pytest.mark.parametrize(
    ("address", "web", "db", "found"),
    [
        ("127.0.0.1", {}, {}, ["db"]),
        ("0.0.0.0", {}, {}, ["db"]),
        ("127.0.0.2", {}, {}, []),
        ("127.0.0.1", {"remote": True}, {}, []),
        ("127.0.0.1", {}, {"namespaced": True}, []),
    ],
)
def test_a_loop_needs_the_same_address_in_the_same_network(address, web, db, found):
    services = {"web": sidecar("web", 80, **web), "db": sidecar("db", 5432, **db)}
    assert apps_at_listener(SimpleNamespace(services=services, ports={5432}), "web", upstream(address)) == found


def test_other_instances_keep_their_calls():
    safe, warning = without_loops(upstream(targets={"db": (HERE, ELSEWHERE)}), "a", ["db"])
    assert safe == upstream(targets={"db": (ELSEWHERE,)})
    assert "port 5432" in warning
    assert without_loops(safe, "a", ["db"]) == (safe, "")


@pytest.mark.parametrize("fields", [{"endpoints": (HERE,)}, {"loopback_port": 5432}])
def test_without_another_instance_the_upstream_has_an_error(fields):
    safe, warning = without_loops(upstream(**fields), "a", ["db"])
    assert safe == upstream(error=warning)
