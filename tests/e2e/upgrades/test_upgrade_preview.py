"""`lictor upgrade -dry-run` names the objects of an earlier release's cluster that will behave differently."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from cli.api.client import Api
from cli.main import main
from tests.support.nodes.cluster import make_config
from tests.support.nodes.released import V0_2, V0_3, V0_5, Agent, Release, agents, released
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.state.large_entries import entry

pytestmark = pytest.mark.slow

TO_ADMIN = {"Match": {"HTTP": {"PathPrefix": "/admin"}}, "Destination": {"Service": "admin"}}
NO_ACLS = ("datacenter", "dc1", "ACLs are off, and turn on if a Consul configuration file sets acl_datacenter")
GATEWAYS = (
    entry("proxy-defaults", "global", Config={"protocol": "http"}),
    entry("service-defaults", "reports", Protocol="http2"),
    entry("service-router", "shop", Routes=[TO_ADMIN]),
    entry("request-limits", "shop", Limits=[{"Per": "client", "RequestsPerSecond": 1}]),
    entry("api-gateway", "edge", Listeners=[{"Name": "web", "Port": 8080, "Protocol": "http"}]),
    entry("http-route", "site", Parents=[{"Name": "edge"}], Rules=[{"Services": [{"Name": "shop"}]}]),
    entry("ingress-gateway", "all", Listeners=[{"Port": 8081, "Protocol": "http", "Services": [{"Name": "*"}]}]),
)


@contextmanager
def server_of(release: Release, directory: Path) -> Iterator[Api]:
    config = make_config(directory, 1, 0)
    (port,) = free_ports(1)
    config.path.write_text(config.path.read_text().replace("http_port = 0", f"http_port = {port}"))
    api = Api(f"127.0.0.1:{port}", wait_s=PATIENCE_S)
    with agents() as running:
        running["server-1"] = Agent(released(release), config.path, "server-1")
        wait_until(api.is_reachable)
        for source, destination in (("edge", "shop"), ("all", "*"), ("front", "shop")):
            pair = {"source": source, "destination": destination}
            api.put("/v1/connect/intentions/exact", {"Action": "allow"}, pair)
        for name in ("shop", "admin", "reports", "front"):
            api.put("/v1/agent/service/register", {"Name": name, "Port": 80, "Connect": {"SidecarService": {}}})
        yield api


def changes_of(api: Api, capsys: pytest.CaptureFixture[str]) -> list[tuple[str, str, str]]:
    assert main(["upgrade", "-dry-run", "-json", "-http-addr", api.address]) == 0
    found = json.loads(capsys.readouterr().out)
    assert ([node["Name"] for node in found["Nodes"]], found["Unchecked"]) == (["server-1"], [])
    return [(row["Kind"], row["Name"], row["Change"]) for row in found["Changes"]]


def test_the_setups_that_0_4_0_changes_are_named(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with server_of(V0_3, tmp_path) as api:
        for one in GATEWAYS:
            api.put("/v1/config", one)
        assert main(["upgrade", "-dry-run", "-http-addr", api.address]) == 0
        out = capsys.readouterr().out
    assert "- service-router shop: the gateway edge starts to follow it" in out
    assert "To prepare: to allow these calls: lictor intentions create edge admin" in out
    assert "- ingress-gateway all: the wildcard on port 8081 stops exposing reports" in out
    assert "- request-limits shop: " in out
    assert "TrustForwardedFor" in out


def test_a_release_without_gateways_can_be_read_too(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    with server_of(V0_2, tmp_path) as api:
        assert changes_of(api, capsys) == [NO_ACLS]


def test_the_ports_that_0_6_0_routes_differently_are_named(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    with server_of(V0_5, tmp_path) as api:
        for name, port in (("api", "http"), ("same", "http"), ("standby", "web"), ("db", "sql")):
            ports = [{"Name": port, "Port": 81, "Default": True}]
            api.put("/v1/agent/service/register", {"Name": name, "Ports": ports})
        upstream = {"DestinationName": "api", "DestinationPort": "http", "LocalBindPort": 9001}
        sidecar = {"SidecarService": {"Proxy": {"Upstreams": [upstream]}}}
        api.put("/v1/agent/service/register", {"Name": "web", "Connect": sidecar})
        api.put("/v1/config", entry("service-resolver", "api", Failover={"*": {"Service": "standby"}}))
        api.put("/v1/config", entry("service-resolver", "same", Failover={"*": {"Service": "api"}}))
        api.put("/v1/config", entry("terminating-gateway", "egress", Services=[{"Name": "db"}]))
        assert [row[:2] for row in changes_of(api, capsys)] == [("service", "db"), ("service-resolver", "api")]
