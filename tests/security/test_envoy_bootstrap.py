"""Envoy's bootstrap sends the ACL token only to the agent, and keeps the admin endpoint private."""

import asyncio
import http.client
import json
import urllib.request
from contextlib import closing
from pathlib import Path
from typing import Any

import grpc
import pytest

from cli.commands.connect.envoy import find_binary
from node.api.envoy.server import ADS_SERVICE
from node.processes.sidecar.envoy_bootstrap import Admin, bootstrap
from tests.support.envoy.sidecars import need_envoy
from tests.support.nodes.dev_agent import running
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, eventually, wait_until

TOKEN = "11111111-2222-3333-4444-555555555555"
ROW: dict[str, Any] = {"ID": "web-1-sidecar-proxy", "Proxy": {"DestinationServiceName": "web"}}


@pytest.mark.external
@pytest.mark.smoke
async def test_the_envoy_admin_endpoint_does_not_expose_the_token(tmp_path: Path) -> None:
    """It is open to every user of the host."""
    need_envoy()
    shown: list[object] = []

    async def stream(requests: Any, context: Any) -> None:
        shown.append(dict(context.invocation_metadata()).get("x-consul-token"))
        await context.abort(grpc.StatusCode.UNAVAILABLE, "seen")

    server = grpc.aio.server()
    handler = grpc.stream_stream_rpc_method_handler(stream)
    server.add_generic_rpc_handlers(
        (grpc.method_handlers_generic_handler(ADS_SERVICE, {"DeltaAggregatedResources": handler}),)
    )
    port = server.add_insecure_port("127.0.0.1:0")
    await server.start()
    config, admin = tmp_path / "bootstrap.json", tmp_path / "admin"
    config.write_text(json.dumps(bootstrap(ROW, ("127.0.0.1", port), Admin(), TOKEN)))
    command = [
        find_binary(""), "--config-path", str(config), "--use-dynamic-base-id", "--concurrency", "1",
        "--admin-address-path", str(admin), "--log-level", "error",
    ]  # fmt: skip
    envoy = await asyncio.create_subprocess_exec(*command)
    try:
        await eventually(lambda: TOKEN in shown and admin.exists())
        for page in ("config_dump", "config_dump?include_eds", "server_info", "init_dump", "clusters", "stats"):
            text = await asyncio.to_thread(_get, f"http://{admin.read_text()}/{page}")
            assert text
            assert TOKEN not in text, page
    finally:
        envoy.terminate()
        await envoy.wait()
        await server.stop(0)


def _get(url: str) -> str:
    with urllib.request.urlopen(url, timeout=PATIENCE_S) as answer:
        return str(answer.read().decode())


@pytest.mark.external
def test_the_stats_port_opens_nothing_but_the_stats(tmp_path: Path) -> None:
    need_envoy()
    admin, port = free_ports(2)
    settings = {"envoy_stats_bind_addr": f"127.0.0.1:{port}"}
    config = bootstrap(ROW, ("127.0.0.1", *free_ports(1)), Admin(port=admin), "", settings)
    del config["dynamic_resources"], config["cluster_manager"]  # so that Envoy waits for no agent

    def status(path: str) -> int:
        with closing(http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)) as connection:
            connection.request("GET", path)
            return connection.getresponse().status

    flags = "--disable-hot-restart", "--concurrency", "1", "--config-yaml", json.dumps(config)
    with running(find_binary(""), *flags, log=tmp_path / "log"):
        wait_until(lambda: status("/stats/prometheus"), equals=200, ignoring=(OSError,))
        parents = ("/stats/../", "/stats/%2e%2E/", "/stats//../../", "/stats/..%2f", "/stats\\..\\", "/stats/%252e./")
        assert [parent for parent in ("/", *parents) if status(parent + "config_dump") != 404] == []
