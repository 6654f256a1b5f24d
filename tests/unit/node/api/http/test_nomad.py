"""The command that Nomad runs to generate an Envoy bootstrap."""

import asyncio
import json
from pathlib import Path

import pytest

from cli.api.client import Api
from cli.commands.connect.gateway_bootstrap import read_bootstrap
from cli.main import main
from cli.terminal.flags import Args
from tests.support.api.http_api import serving
from tests.support.trust.certs import TestCA

SOCKET = "alloc/tmp/consul_grpc.sock"


@pytest.mark.parametrize(
    ("address", "more", "tls"),
    [
        ("unix:///a.sock", ("-grpc-ca-file", "ca.pem"), True),  # as Nomad with `consul { ssl = true }`
        ("127.0.0.1:8503", ("-grpc-ca-file", "ca.pem"), True),
        ("https://localhost:8503", ("-ca-file", "ca.pem"), True),
        ("http://localhost:8502", ("-grpc-ca-file", "ca.pem"), False),
        ("127.0.0.1:8502", ("-ca-file", "ca.pem"), False),
    ],
)
async def test_envoy_uses_tls_when_a_ca_is_given(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    address: str,
    more: tuple[str, ...],
    tls: bool,
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "ca.pem").write_text(TestCA().root_pem)
    async with serving(tmp_path) as node:
        sidecar = {"Connect": {"SidecarService": {}}}
        await node.put("/v1/agent/service/register", {"Name": "web", "Port": 80, **sidecar})
        command = ["connect", "envoy", "-http-addr", node.url, "-sidecar-for", "web", "-bootstrap"]
        command += ["-admin-bind", "127.0.0.1:19001", "-grpc-addr"]
        assert await asyncio.to_thread(main, [*command, address, *more]) == 0
    made = json.loads(capsys.readouterr().out)
    (agent,) = made["static_resources"]["clusters"]
    assert ("transport_socket" in agent) == tls
    assert ("lictor.agent" in made["node"]["metadata"]) != tls


async def test_nomad_gets_a_bootstrap_for_a_task_in_a_network_of_its_own(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with serving(tmp_path) as node:
        sidecar = {"Connect": {"SidecarService": {}}}
        await node.put("/v1/agent/service/register", {"ID": "_nomad-web", "Name": "web", "Port": 80, **sidecar})
        said = (
            f"-grpc-addr unix://{SOCKET} -http-addr {node.url} -admin-bind 127.0.0.2:19001 -address 127.0.0.1:19101"
        )
        command = ["connect", "envoy", *said.split(), "-proxy-id", "_nomad-web-sidecar-proxy", "-bootstrap"]
        assert await asyncio.to_thread(main, command) == 0
    made = json.loads(capsys.readouterr().out)
    (agent,) = made["static_resources"]["clusters"]
    (endpoint,) = agent["load_assignment"]["endpoints"][0]["lb_endpoints"]
    assert endpoint["endpoint"]["address"] == {"pipe": {"path": SOCKET}}
    assert made["admin"]["address"]["socket_address"] == {"address": "127.0.0.2", "port_value": 19001}
    assert "lictor.agent" not in made["node"]["metadata"]


@pytest.mark.parametrize(("port", "bind_port"), [(25000, 25000), (-1, 0)])
async def test_a_gateways_bootstrap_has_its_agent_token_and_bind_address(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], port: int, bind_port: int
) -> None:
    config = {"envoy_gateway_bind_addresses": {"default": {"Address": "0.0.0.0", "Port": port}}}
    gateway = {"ID": "_nomad-1", "Name": "out", "Kind": "terminating-gateway", "Port": 1, "Proxy": {"Config": config}}
    async with serving(tmp_path) as node:
        await node.put("/v1/agent/service/register", gateway)
        command = ["connect", "envoy", "-http-addr", node.url, "-token", "t", "-proxy-id", "_nomad-1", "-bootstrap"]
        assert await asyncio.to_thread(main, [*command, "-gateway", "ingress"]) == 1
        assert "has no ingress-gateway" in capsys.readouterr().err
        assert await asyncio.to_thread(main, [*command, "-gateway", "terminating"]) == 0
    (tmp_path / "file").write_text(capsys.readouterr().out)
    made = read_bootstrap(str(tmp_path / "file"))
    assert (made.id, made.bind_host, made.bind_port) == ("_nomad-1", "0.0.0.0", bind_port)
    api = Api.of(made.applied_to(Args({"http-addr": "unix:///agent"}, (), ())))
    assert (api.address, api.token) == ("unix:///agent", "t")


def test_envoys_bootstrap_is_not_a_gateways(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "file").write_text('{"admin": {}}')
    assert main(["gateway", "-bootstrap-file", str(tmp_path / "file")]) == 1
    assert "consul on its PATH must be Lictor" in capsys.readouterr().err
