"""Which connections that leave the mesh count as calls to an undeclared port of a directly dialed instance."""

import socket

import pytest

from proxy.config.destinations import Destinations
from proxy.telemetry.dialed_ports import DELIVERED_S, InstanceAddressPorts
from raftstate.model.proxy.transparent import DirectInstance, MeshService, TransparentConfig

SHARED, PLAIN = "10.0.0.1", "10.0.0.2"
SERVICES = (
    MeshService("nats", "240.0.0.1", instances=(DirectInstance("n", SHARED, 4222),), ports=("client",)),
    MeshService("etcd", "240.0.0.2", instances=(DirectInstance("e", SHARED, 2379),), ports=("client",)),
    MeshService("db", "240.0.0.3", instances=(DirectInstance("d", PLAIN, 5432),)),
)


@pytest.mark.parametrize(
    ("caller", "host", "port", "outcomes", "expected"),
    [
        ("nats", SHARED, 6222, [False], {("nats", True)}),
        ("nats", "one.example", 6222, [False, True], {("nats", False)}),
        ("web", SHARED, 6222, [True], {("nats", False), ("etcd", False)}),
        ("web", SHARED, 22, [True, False], set()),
        ("web", SHARED, 4222, [False], set()),
        ("web", PLAIN, 22, [True], set()),
    ],
)
def test_report(caller: str, host: str, port: int, outcomes: list[bool], expected: set[tuple[str, bool]]) -> None:
    ports, destinations = InstanceAddressPorts(), Destinations(TransparentConfig(services=SERVICES))
    names: dict[bytes, tuple[str, ...]] = {socket.inet_aton(SHARED): ("one.example",)}
    for is_connected in outcomes:
        ports.record(host, port, is_connected, 0.0)
    assert {(item.service, item.refused) for item in ports.report(1.0, destinations, names, caller)} == expected
    assert list(ports.report(DELIVERED_S, destinations, names, caller)) == []
