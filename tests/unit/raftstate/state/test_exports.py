"""Which services ``exported-services`` shares with a peer."""

import pytest

from raftstate.model.rows.catalog import ALL_GATEWAYS, Node, ServiceInstance, ServiceProxy
from raftstate.state import commands as c
from raftstate.state import exports
from tests.support.state.commands import PEERING_SETUP
from tests.support.state.log import Log


@pytest.mark.parametrize("kind", ["connect-proxy", *ALL_GATEWAYS])
def test_the_wildcard_exports_no_proxy_or_gateway(kind: str) -> None:
    log, proxy = Log(), ServiceProxy(destination_service_name="shop") if kind == "connect-proxy" else None
    for command in (
        PEERING_SETUP[-1],
        c.RegisterNode(Node("n1", "10.0.0.1")),
        c.RegisterService(ServiceInstance("n1", "shop", "shop", port=80)),
        c.RegisterService(ServiceInstance("n1", "consul", "consul", port=8300)),
        c.RegisterService(ServiceInstance("n1", "Edge", "Edge", port=81, kind=kind, proxy=proxy)),
        c.SetConfigEntry(
            "exported-services", "default", {"Services": [{"Name": "*", "Consumers": [{"Peer": "us"}]}]}
        ),
    ):
        log.do(command)
    store = log.machine.store
    assert exports.exported_to(store, "us") == ["shop"]
    assert [name for name in ("shop", "consul", "Edge", "edge") if exports.is_exported(store, name, "us")] == ["shop"]
