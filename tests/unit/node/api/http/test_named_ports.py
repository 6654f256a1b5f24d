"""Named ports in registrations, the catalog and DNS."""

from pathlib import Path
from typing import Any

import msgspec
import pytest
from dnslib import RCODE

from raftstate.model.proxy.sidecar import SidecarUpdate
from raftstate.model.proxy.sidecar_headers import REPLACED_HEADER
from raftstate.model.proxy.transparent import alias_address
from raftstate.model.rows.catalog import InstanceHealth, Node, ServiceInstance, ServiceProxy, Upstream
from raftstate.model.rows.dns_name import DnsName, parse_name
from raftstate.model.rows.exported_instance import exported_instance, is_valid_instance
from raftstate.model.rows.ports import ServicePort
from tests.support.api.dns import ask, resolving, settle, values
from tests.support.api.http_api import serving

HTTP, GRPC = {"Name": "http", "Port": 8080, "Default": True}, {"Name": "grpc", "Port": 9090, "Default": False}
PORTS = (ServicePort("http", 8080, True), ServicePort("grpc", 9090))


async def test_every_read_has_the_ports_and_the_default_one(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/service/register", {"name": "api", "ports": [HTTP, {"name": "grpc", "port": 9090}]})
        external = {"Node": "far", "Address": "10.0.0.9", "Service": {"Service": "api", "Ports": [HTTP, GRPC]}}
        await node.put("/v1/catalog/register", external)
        rows = [row["Service"] for row in await node.get("/v1/health/service/api")]
        rows += [await node.get("/v1/agent/service/api"), (await node.get("/v1/catalog/node/far"))["Services"]["api"]]
        assert [(row["Port"], row["Ports"]) for row in rows] == [(8080, [HTTP, GRPC])] * 4
        flat = await node.get("/v1/catalog/service/api")
        assert [(row["ServicePort"], row["ServicePorts"]) for row in flat] == [(8080, [HTTP, GRPC])] * 2

        await node.put("/v1/catalog/register", external | {"Service": rows[-1]})  # as a client writes it back
        await node.put("/v1/agent/service/register", {"Name": "api", "Port": 80, "Ports": []})
        assert "Ports" not in await node.get("/v1/agent/service/api")


async def test_an_upstream_takes_a_port_name_or_a_number(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        upstreams = [
            {"DestinationName": "api", "LocalBindPort": 1001},
            {"DestinationName": "api", "LocalBindPort": 1002, "destination_port": "grpc"},
            {"DestinationName": "db", "LocalBindPort": 1003, "DestinationPort": 5432},
            {"DestinationName": "cache", "LocalBindPort": 1004, "DestinationPort": ""},
        ]
        sidecar = {"SidecarService": {"Proxy": {"Upstreams": upstreams}}}
        await node.put("/v1/agent/service/register", {"Name": "web", "Ports": [HTTP, GRPC], "Connect": sidecar})
        proxy = (await node.get("/v1/agent/service/web-sidecar-proxy"))["Proxy"]
        assert proxy["LocalServicePort"] == 8080
        assert [(item.get("UpstreamName"), item.get("DestinationPort")) for item in proxy["Upstreams"]] == [
            (None, None),
            ("api-grpc", "grpc"),
            (None, 5432),
            (None, None),
        ]


async def test_a_sidecar_serves_its_own_ports_or_follows_the_apps(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:

        async def served(ports: list[Any], proxy: dict[str, Any] | None = None) -> tuple[int, Any]:
            connect = {} if proxy is None else {"Connect": {"SidecarService": {"Proxy": proxy}}}
            await node.put("/v1/agent/service/register", {"Name": "api", "Ports": ports, **connect})
            row = (await node.get("/v1/agent/service/api-sidecar-proxy"))["Proxy"]
            return row["LocalServicePort"], row.get("LocalServicePorts")

        assert await served([HTTP], {}) == (8080, [HTTP])
        swapped = [HTTP | {"Default": False}, GRPC | {"Default": True}]
        assert await served(swapped) == (9090, swapped)
        assert await served([HTTP], {}) == (8080, [HTTP])
        assert await served(swapped[1:]) == (9090, swapped[1:]), "grpc does not lead to the former port http"
        moved = HTTP | {"Port": 81, "VirtualPort": 8080}
        assert await served([HTTP, GRPC], {"LocalServicePort": 81}) == (81, [moved, GRPC])
        assert await served([HTTP, GRPC], {"LocalServicePorts": [HTTP | {"Port": 81}]}) == (81, [moved])


async def test_a_sidecar_that_drains_after_a_reload_keeps_the_ports(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/service/register", {"Name": "api", "Ports": [HTTP, GRPC]})
        proxy = {"DestinationServiceName": "api", "DestinationServiceID": "api", "LocalServicePort": 8080}
        body = {"Name": "api-sidecar-proxy", "Port": 21000, "Proxy": proxy}
        for headers in ({}, {REPLACED_HEADER: "1"}):
            stream = await node.stream("/v1/agent/connect/proxy/api-sidecar-proxy/stream", body, **headers)
            me = msgspec.json.decode(await stream.content.readline(), type=SidecarUpdate).self
            assert (me.port_name, [item.name for item in me.ports]) == ("http", ["http", "grpc"])


@pytest.mark.parametrize(
    ("service", "error"),
    [
        ({"Ports": [GRPC]}, "exactly one port must have Default"),
        ({"Ports": [HTTP, GRPC | {"Default": True}]}, "exactly one port must have Default"),
        ({"Ports": [HTTP, GRPC | {"Name": "http"}]}, "'http' is used twice"),
        ({"Ports": [HTTP, GRPC | {"Port": 8080}]}, "port 8080 has two names"),
        ({"Ports": [HTTP | {"Name": "a.b"}]}, "lower-case letters"),
        ({"Ports": [HTTP | {"Name": "80"}]}, "not be a number"),
        ({"Ports": [HTTP | {"Port": 0}]}, "from 1 to 65535"),
        ({"Ports": [HTTP], "Port": 81}, "the default port is 8080"),
        ({"Ports": [HTTP], "Kind": "mesh-gateway"}, "has one Port"),
        (
            {
                "Kind": "connect-proxy",
                "Port": 21000,
                "Proxy": {"DestinationServiceName": "a", "LocalServicePorts": [GRPC]},
            },
            "Invalid Proxy.LocalServicePorts",
        ),
    ],
)
async def test_invalid_ports_are_rejected(tmp_path: Path, service: dict[str, Any], error: str) -> None:
    async with serving(tmp_path) as node:
        assert error in await node.put("/v1/agent/service/register", {"Name": "api", **service}, status=400)
        body = {"Node": "far", "Address": "10.0.0.9", "Service": {"Service": "api", **service}}
        async with node.http.put(node.url + "/v1/catalog/register", json=body) as response:
            assert response.status >= 400
            assert error in await response.text()


def test_only_a_row_with_ports_differs_from_that_of_an_older_release() -> None:
    plain = ServiceInstance("n", "a", "a", proxy=ServiceProxy(upstreams=(Upstream("b"),)))
    assert b"Ports" not in (encoded := msgspec.json.encode(plain))
    assert b"PortName" not in encoded


def test_a_peer_sees_the_ports_and_cannot_send_invalid_ones() -> None:
    def row(ports: tuple[ServicePort, ...]) -> InstanceHealth:
        proxy = ServiceProxy("api", "api", local_service_ports=ports)
        return exported_instance(InstanceHealth(Node("n", "10.0.0.1"), ServiceInstance("n", "p", "p", proxy=proxy)))

    assert row(PORTS).service.proxy.local_service_ports == PORTS
    assert is_valid_instance(row(PORTS))
    assert not is_valid_instance(row((ServicePort("a\0b", 80, True),)))


async def test_srv_records_of_a_port(tmp_path: Path) -> None:
    async with resolving(tmp_path) as (node, dns):
        await node.put("/v1/agent/service/register", {"Name": "api", "ID": "new", "Ports": [HTTP, GRPC]})
        await node.put("/v1/agent/service/register", {"Name": "api", "ID": "old", "Port": 81, "Address": "10.0.0.1"})
        await settle(node, dns, "api.service.consul", 2)
        default = ["1 1 8080 n1.node.dc1.consul.", "1 1 81 0a000001.addr.dc1.consul."]
        assert values(await ask(dns, "api.service.consul", "SRV")) == default
        for name in ("api.service.grpc.port.consul", "_api._tcp.service.grpc.port.dc1.dc.consul"):
            assert values(await ask(dns, name, "SRV")) == ["1 1 9090 n1.node.dc1.consul."]
        assert values(await ask(dns, "api.service.grpc.port.consul")) == ["127.0.0.1"]
        assert (await ask(dns, "api.service.admin.port.consul", "SRV")).header.rcode == RCODE.NXDOMAIN

        body = {"Name": "api", "ID": "new", "Ports": [HTTP, GRPC], "Connect": {"SidecarService": {}}}
        await node.put("/v1/agent/service/register", body)
        assert values(await settle(node, dns, "grpc.api.virtual.consul", 1)) == [alias_address("api.virtual:grpc")]
        assert (await ask(dns, "admin.api.virtual.consul")).header.rcode == RCODE.NXDOMAIN


@pytest.mark.parametrize(
    ("name", "expected"),
    [
        ("v1.api.service.grpc.port", DnsName("service", "api", "v1", port="grpc")),
        ("api.service.query.port", DnsName("service", "api", port="query")),
        ("api.service.grpc.port.dc2", DnsName("service", "api", cluster="dc2", port="grpc")),
        ("api.service.eu.peer.grpc.port", DnsName("service", "api", cluster="peer:eu", port="grpc")),
        ("api.service.port", DnsName("service", "api", cluster="port")),
    ],
)
def test_port_labels_combine_with_the_others(name: str, expected: DnsName) -> None:
    assert parse_name(name.split("."), "dc1") == expected
