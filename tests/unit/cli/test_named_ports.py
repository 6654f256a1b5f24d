"""Named ports in flags, proxy files, ``lictor apply`` and ``lictor import``."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path

import pytest

from cli.errors import UsageError
from cli.from_consul.rows import node_row, node_writes
from cli.main import main
from cli.sidecar.proxyfile import parse_proxy_file
from cli.sidecar.registered import as_proxy_service
from cli.sidecar.upstreams import parse_upstream
from tests.support.http_api import Node, serving

PORTS = [{"Name": "http", "Port": 8080, "Default": True}, {"Name": "grpc", "Port": 9090, "Default": False}]


async def lictor(node: Node, *words: str) -> int:
    return await asyncio.to_thread(main, [*words, "-http-addr", node.url])


@pytest.mark.parametrize(
    ("text", "variable", "fields"),
    [
        ("api:grpc", "API_GRPC", {"DestinationName": "api", "DestinationPort": "grpc"}),
        (
            "rpc=api@eu.peer:grpc",
            "RPC",
            {"DestinationName": "api", "DestinationPort": "grpc", "DestinationPeer": "eu"},
        ),
        ("db:5432", "DB", {"DestinationName": "", "DestinationPort": 5432}),
    ],
)
def test_an_upstream_names_a_port(text: str, variable: str, fields: dict[str, object]) -> None:
    spec = parse_upstream(text)
    assert spec.variable == variable
    assert spec.registration(1).items() >= fields.items()
    (again,) = as_proxy_service({"ID": "web", "Proxy": {"Upstreams": [spec.registration(0)]}}).upstreams
    assert again == spec == parse_upstream(str(spec))


def test_a_proxy_file_has_named_ports() -> None:
    entry = {"name": "api", "ports": {"http": 8080, "grpc": 9090}, "upstreams": [{"name": "db", "port": "admin"}]}
    (service,) = parse_proxy_file(json.dumps({"services": [entry]}), "proxy.json")
    assert (service.port, [item.name for item in service.ports]) == (8080, ["http", "grpc"])
    assert str(service.upstreams[0]) == "db=db:admin"
    with pytest.raises(UsageError, match="the default port is 8080"):
        parse_proxy_file(json.dumps({"services": [entry | {"port": 9090}]}), "proxy.json")


async def test_a_service_is_registered_or_imported_with_its_ports(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with serving(tmp_path) as node:
        assert await lictor(node, "services", "register", "-name", "api", "-ports", "http=8080,grpc=9090") == 0
        assert (await node.get("/v1/agent/service/api"))["Ports"] == PORTS
        assert await lictor(node, "services", "register", "-name", "api", "-ports", "http=80,web=80") == 2
        assert "port 80 has two names" in capsys.readouterr().err

        in_consul = {"ID": "db", "Service": "db", "Port": 0, "Ports": PORTS}
        for path, body in node_writes(None, node_row({"Node": "far", "Address": "10.0.0.9"}, [in_consul], [])):
            await node.put(path, body)
        (row,) = await node.get("/v1/catalog/service/db")
        assert (row["ServicePort"], row["ServicePorts"]) == (8080, PORTS)


async def test_an_intention_keeps_its_ports(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path, exact = tmp_path / "api.json", "/v1/connect/intentions/exact?source=web&destination=api"
    source = {"Name": "web", "Action": "allow", "Ports": ["metrics"]}
    path.write_text(json.dumps({"Kind": "service-intentions", "Name": "api", "Sources": [source]}))
    async with serving(tmp_path) as node:
        assert await lictor(node, "apply", "-f", str(path)) == 0
        assert (await node.get("/v1/config/service-intentions/api"))["Sources"][0].items() >= source.items()
        assert await lictor(node, "intentions", "list") == 0
        assert "allow on port metrics" in capsys.readouterr().out
        assert await lictor(node, "export") == 0
        assert "metrics" in capsys.readouterr().out
        assert await lictor(node, "intentions", "check", "-port", "metrics", "-from", "web", "-to", "api") == 0
        assert await lictor(node, "intentions", "check", "-from", "web", "-to", "api") == 1

        by_id = f"/v1/connect/intentions/{(await node.get(exact))['ID']}"
        await node.put(by_id, {"Description": "from a client that knows no ports"})
        assert (await node.get(exact)).items() >= {"Action": "allow", "Ports": ["metrics"]}.items()
        await node.put(by_id, {"Ports": []})
        assert "Ports" not in await node.get(exact)
        await node.put(by_id, {"Action": "deny", "PortAction": "allow"}, status=400)
