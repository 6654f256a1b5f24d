"""Named ports in flags, proxy files, ``lictor apply`` and ``lictor import``."""

import asyncio
import json
from pathlib import Path

import pytest

from cli.commands.connect.proxyfile import parse_proxy_file
from cli.errors import UsageError
from cli.main import main
from node.migration.importing.plan import History, compare
from node.migration.importing.rows import Content, intention_row, node_row, node_writes
from node.processes.sidecar.registered import as_proxy_service
from node.processes.sidecar.upstreams import parse_upstream
from tests.support.api.http_api import Node, serving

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


EXACT = "/v1/connect/intentions/exact?source=web&destination=api"
PAIR = {"SourceName": "web", "DestinationName": "api"}


@pytest.mark.parametrize("route", ["exact", "id", "batch"])
async def test_a_write_without_ports_never_opens_one(tmp_path: Path, route: str) -> None:
    async with serving(tmp_path) as node:

        async def write(**fields: object) -> tuple[str, object]:
            if route == "batch":
                await node.put("/v1/batch", [{"Intention": PAIR | fields}])
            else:
                await node.put(EXACT if route == "exact" else f"/v1/connect/intentions/{id}", fields)
            row = await node.get(EXACT)
            return row["Action"], row.get("Ports")

        await node.put(EXACT, {"Action": "allow", "Ports": ["admin"]})
        id = (await node.get(EXACT))["ID"]
        assert await write(Action="allow", Description="x") == ("allow", ["admin"])
        assert await write(Action="deny") == ("deny", None), "a deny of admin alone would open the other ports"
        assert await write(Action="deny", Ports=["admin"]) == ("deny", ["admin"])
        assert await write(Action="deny", Description="x") == ("deny", ["admin"])
        assert await write(Action="allow") == ("allow", ["admin"])
        assert await write(Action="allow", Ports=[]) == ("allow", None)


async def test_commands_clear_ports_only_on_request(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    path, create = tmp_path / "api.json", ("intentions", "create", "-replace", "-from", "web", "-to", "api")
    path.write_text(json.dumps({"Intentions": [{"Source": "web", "Destination": "api", "Action": "allow"}]}))
    async with serving(tmp_path) as node:
        for clear in ((*create, "-all-ports"), ("apply", "-f", str(path))):
            assert await lictor(node, *create, "-port", "admin") == 0
            capsys.readouterr()
            assert await lictor(node, *create, "-description", "hi") == 0
            assert "(allow on port admin)" in capsys.readouterr().out
            assert await lictor(node, *clear) == 0
            assert "Ports" not in await node.get(EXACT)
        assert await lictor(node, *create, "-all-ports", "-port", "admin") == 2


@pytest.mark.parametrize(
    ("here", "there", "ports"), [("allow", "allow", ["admin"]), ("deny", "deny", ["admin"]), ("allow", "deny", [])]
)
def test_an_import_keeps_the_ports_that_consul_cannot_have(here: str, there: str, ports: list[str]) -> None:
    stored = PAIR | {"ID": "", "ModifyIndex": 1}
    ours = intention_row(stored | {"Action": here, "Ports": ["admin"]})
    theirs = intention_row(stored | {"Action": there, "Description": "edited"})
    source, destination = (Content([row], kinds={row.kind}) for row in (theirs, ours))
    (change,), _ = compare(source, destination, History(), ())
    assert list(change.row.fields.get("Ports", ())) == ports


async def test_a_write_warns_of_a_port_that_no_instance_declares(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "input.json"
    async with serving(tmp_path) as node:
        await node.put(
            "/v1/agent/service/register", {"Name": "api", "Ports": PORTS, "Connect": {"SidecarService": {}}}
        )
        for port in ("grpc", "grcp"):
            upstream = {"destination_name": "api", "destination_port": port, "local_bind_port": 1234}
            source = {"Name": "db", "Action": "deny", "Ports": [port]}
            for words, content in (
                (("intentions", "create", "-replace", "-deny", "-port", port, "-from", "web", "-to", "api"), None),
                (("intentions", "create", "-replace", "-deny", "-port", port, "-from", "web", "-to", "*"), None),
                (("config", "write"), {"Kind": "service-defaults", "Name": "api", "Ports": [{"Name": port}]}),
                (("apply", "-f"), {"Kind": "service-intentions", "Name": "api", "Sources": [source]}),
                (
                    ("services", "register"),
                    {"name": "web", "port": 80, "connect": {"sidecar_service": {"proxy": {"upstreams": [upstream]}}}},
                ),
            ):
                path.write_text(json.dumps(content))
                assert await lictor(node, *words, *([str(path)] if content else [])) == 0
                assert ("did you mean grpc?" in capsys.readouterr().err) == (port == "grcp"), words
