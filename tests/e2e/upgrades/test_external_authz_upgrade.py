"""A proxy or an agent that is too old for external authorization does not serve a service that has it."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from cli.api.client import Api
from raftstate.model.rows.intention import AUDIT, MODE_KEY
from tests.support.apps.threads import serving_http
from tests.support.envoy.sidecars import Web, http_call
from tests.support.nodes.cluster import make_config
from tests.support.nodes.released import ROOT, V0_5, Agent, agents, command, released
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow


@contextmanager
def sidecar(tree: Path, api: Api, name: str, port: int, upstreams: dict[str, int]) -> Iterator[None]:
    rows = [{"DestinationName": service, "LocalBindPort": local} for service, local in upstreams.items()]
    connect = {"SidecarService": {"Port": free_ports(1)[0], "Proxy": {"Upstreams": rows}}}
    api.put("/v1/agent/service/register", {"Name": name, "Port": port, "Connect": connect})
    arguments = "-m", "cli", "connect", "proxy", "-sidecar-for", name, "-http-addr", api.address
    with subprocess.Popen(command(tree, *arguments)) as process:
        try:
            yield
        finally:
            process.kill()


def test_older_releases_reject_all_calls(tmp_path: Path) -> None:
    config = make_config(tmp_path, 1, 1)
    http_ports = free_ports(2)
    for port in http_ports:
        config.path.write_text(
            config.path.read_text().replace("http_port = 0", f"http_port = {port}\ngrpc_port = 0", 1)
        )
    new, old = (Api(f"127.0.0.1:{port}", wait_s=PATIENCE_S) for port in http_ports)
    upstreams = dict(zip(("old-proxy", "old-agent"), free_ports(2), strict=True))

    def served() -> list[bool]:
        return [http_call(f"127.0.0.1:{port}", "GET", "/")[0] == 200 for port in upstreams.values()]

    def reasons() -> list[str]:
        return [new.get("/v1/mesh/why", {"source": "web", "destination": name}).json()["Text"] for name in upstreams]

    with agents() as running, serving_http(Web) as app:
        running["server-1"] = Agent(ROOT, config.path, "server-1")
        running["client-1"] = Agent(released(V0_5), config.path, "client-1")
        wait_until(lambda: new.is_reachable() and old.is_reachable())
        # Audit mode allows every call, and so does the authorization server.
        defaults = {
            "Kind": "proxy-defaults",
            "Name": "global",
            "Config": {"protocol": "http"},
            "Meta": {MODE_KEY: AUDIT},
        }
        arguments = {"Config": {"HttpService": {"Target": {"URI": f"127.0.0.1:{app}"}}}}
        new.put("/v1/config", defaults)
        with (
            sidecar(released(V0_5), new, "old-proxy", app, {}),
            sidecar(ROOT, old, "old-agent", app, {}),
            sidecar(ROOT, new, "web", free_ports(1)[0], upstreams),
        ):
            wait_until(lambda: all(served()), 2 * PATIENCE_S)
            new.put(
                "/v1/config", defaults | {"EnvoyExtensions": [{"Name": "builtin/ext-authz", "Arguments": arguments}]}
            )
            wait_until(lambda: not any(served()), explain=served)
            wait_until(lambda: "external authorization" in str(new.get("/v1/agent/checks").json()))
            wait_until(lambda: all("too old for external" in text for text in reasons()), explain=reasons)
            new.put("/v1/config", defaults)
            wait_until(lambda: all(served()), 2 * PATIENCE_S)
