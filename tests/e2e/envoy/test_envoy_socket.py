"""An Envoy that ``lictor connect envoy`` runs gets its configuration through the agent's Unix socket."""

import json
import socket
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from cli.api.client import Api
from cli.commands.connect.xds_socket import reachable_xds_socket
from node.host.host_socket import socket_address
from tests.support.envoy.sidecars import need_envoy
from tests.support.nodes.dev_agent import LICTOR, running, typed
from tests.support.nodes.set_up_hosts import set_up_hosts
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.trust.shared_secret import accepts_writes, agent, holds

pytestmark = pytest.mark.slow

MANAGEMENT = "11111111-2222-3333-4444-555555555555"


@contextmanager
def agent_with_socket(directory: Path, path: Path) -> Iterator[Api]:
    http, grpc, rpc, join = free_ports(4)
    config = {
        "ports": {"http": http, "grpc": grpc, "server": rpc, "serf_lan": join},
        "addresses": {"http": f"127.0.0.1 unix://{path}"},
        "unix_sockets": {"mode": "0600"},
        "acl": {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": MANAGEMENT}},
        "default_intention_policy": "allow",
    }
    (directory / "agent.json").write_text(json.dumps(config))
    api = Api(f"127.0.0.1:{http}", token=MANAGEMENT, wait_s=PATIENCE_S)
    with agent(directory / "agent", "-dev", f"-config-file={directory / 'agent.json'}"):
        holds(lambda: accepts_writes(api))
        yield api


def get(port: int, path: str = "/") -> bytes:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}{path}", timeout=PATIENCE_S) as response:
        return bytes(response.read())


def agent_address(bootstrap: dict[str, Any]) -> dict[str, Any]:
    (endpoints,) = bootstrap["static_resources"]["clusters"][0]["load_assignment"]["endpoints"]
    return dict(endpoints["lb_endpoints"][0]["endpoint"]["address"])


@pytest.mark.parametrize("folder", ["run", "long" * 30], ids=["short path", "long path"])
def test_envoy_uses_the_socket_and_keeps_its_health_checks(tmp_path: Path, folder: str) -> None:
    """Its token may not look up the agent's port, where the health checks go."""
    need_envoy()
    (tmp_path / folder).mkdir()
    (tmp_path / "link").symlink_to(folder)
    app, bind, admin, *public = free_ports(5)
    with agent_with_socket(tmp_path, tmp_path / folder / "api") as api:
        assert (tmp_path / folder / "api.xds").stat().st_mode & 0o777 == 0o600
        sidecar = {"Port": public[0], "Proxy": {"Upstreams": [{"DestinationName": "db", "LocalBindPort": bind}]}}
        for name, settings in (("web", sidecar), ("db", {"Port": public[1]})):
            service = {"Name": name, "Port": app, "Connect": {"SidecarService": settings}}
            api.put("/v1/agent/service/register", service)
        token = api.put("/v1/acl/token", {"ServiceIdentities": [{"ServiceName": "web"}]}).json()["SecretID"]
        address = f"-http-addr=unix://{tmp_path / 'link' / 'api'}"
        envoy = (*LICTOR, "connect", "envoy", "-sidecar-for=web", address, f"-token={token}")
        db = (*LICTOR, "connect", "proxy", "-sidecar-for=db", address, f"-token={MANAGEMENT}")
        log = tmp_path / "envoy.log"
        with (
            running(
                sys.executable,
                "-m",
                "http.server",
                "-b",
                "127.0.0.1",
                str(app),
                "-d",
                str(tmp_path),
                log=tmp_path / "app.log",
            ),
            running(*db, log=tmp_path / "db.log"),
            running(*envoy, f"-admin-port={admin}", log=log),
        ):
            wait_until(lambda: "is ready" in log.read_text(), explain=log.read_text)
            holds(lambda: b"agent.json" in get(bind))
            dump = get(admin, "/config_dump")
            assert b"health_checks" in dump
            assert agent_address(json.loads(dump)["configs"][0]["bootstrap"])["pipe"]["path"].endswith("/api.xds")
        assert "socket_address" in agent_address(json.loads(typed(api.address, envoy, "-bootstrap")))


def test_envoy_uses_the_host_socket_after_setup(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    need_envoy()
    admin, public = free_ports(2)
    with set_up_hosts(tmp_path, "server-1", "web-1") as (server, host):
        server.set_up_server()
        server.shell("lictor join-token create -name pool -services web >join.token")
        host.join(server.home / "join.token")
        assert (host.directory / "agent.sock.xds").stat().st_mode & 0o777 == 0o600
        service = {"Name": "web", "Port": 8, "Connect": {"SidecarService": {"Port": public}}}
        host.api(host.token("service/web")).put("/v1/agent/service/register", service)
        monkeypatch.setenv("LICTOR_DATA_DIR", str(host.directory))
        log = tmp_path / "envoy.log"
        with running(*LICTOR, "connect", "envoy", "-sidecar-for=web", f"-admin-port={admin}", log=log):
            wait_until(lambda: "is ready" in log.read_text(), explain=log.read_text)
            bootstrap = json.loads(get(admin, "/config_dump"))["configs"][0]["bootstrap"]
            assert agent_address(bootstrap)["pipe"]["path"].endswith("/agent.sock.xds")


def test_a_socket_from_before_a_rollback_is_not_used(tmp_path: Path) -> None:
    need_envoy()
    with agent_with_socket(tmp_path, tmp_path / "api") as over_tcp:
        api = Api(f"unix://{tmp_path / 'api'}")
        assert reachable_xds_socket(api).endswith("/api.xds")
        assert reachable_xds_socket(over_tcp) == ""
        (tmp_path / "api.xds").unlink()
        assert reachable_xds_socket(api) == ""
        with socket.socket(socket.AF_UNIX) as stale:
            stale.bind(socket_address(tmp_path / "api.xds"))
        assert reachable_xds_socket(api) == ""
