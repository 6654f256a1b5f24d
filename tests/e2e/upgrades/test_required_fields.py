"""This release, the previous one and real Consul send the fields that the API client's results require.

Each agent is asked while it is empty, when it has objects of most kinds, and with a token that may read little.
"""

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from cli.compiled import ROOT
from node.api.client.client import ApiClient
from node.config.file import load_config
from node.security.tls.certificates import ensure_local_pki
from raftstate.user_errors import UserFacingError
from tests.support.api.required_fields import Responses
from tests.support.client_results import calls
from tests.support.nodes.dev_agent import running
from tests.support.nodes.released import PREVIOUS, Agent, Release, released
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

CONSUL = os.environ.get("CONSUL_PROGRAM", "")
TOKEN = "3d1c5b0e-6f2a-4c87-9b41-7e5a0c2d8f13"
NOT_JSON = {"agent.monitor", "agent.prometheus_metrics", "mesh.tap", "snapshots.download", "snapshots.download_whole"}
WITH_PARAMETERS = (
    "/v1/agent/service/x-sidecar-proxy",
    "/v1/connect/intentions/check?source=y&destination=x",
    "/v1/connect/intentions/match?by=destination&name=x",
    "/v1/mesh/status?objects",
    "/v1/mesh/why?source=x&destination=y",
)
UPSTREAM = {"DestinationName": "y", "LocalBindPort": 9000}
WRITES: tuple[tuple[str, str, Any], ...] = (
    ("PUT", "/v1/agent/service/register", {"Name": "y"}),
    (
        "PUT",
        "/v1/agent/service/register",
        {
            "Name": "x",
            "Port": 8000,
            "Check": {"TTL": "1h"},
            "Connect": {"SidecarService": {"Check": {"TTL": "1h"}, "Proxy": {"Upstreams": [UPSTREAM]}}},
        },
    ),
    ("PUT", "/v1/catalog/register", {"Node": "external", "Address": "127.0.0.2", "Service": {"Service": "x"}}),
    ("PUT", "/v1/kv/x", b""),
    ("PUT", "/v1/session/create", {}),
    ("PUT", "/v1/event/fire/x", b""),
    ("POST", "/v1/connect/intentions", {"SourceName": "y", "DestinationName": "x", "Action": "deny"}),
    ("PUT", "/v1/config", {"Kind": "service-defaults", "Name": "x", "Protocol": "http"}),
    ("PUT", "/v1/config", {"Kind": "service-splitter", "Name": "x", "Splits": [{"Weight": 100}]}),
    ("PUT", "/v1/config", {"Kind": "service-router", "Name": "x"}),
    ("POST", "/v1/query", {"Name": "x", "Service": {"Service": "x"}}),
    ("PUT", "/v1/acl/policy", {"Name": "x", "Rules": 'node "x" { policy = "read" } operator = "read"'}),
    ("PUT", "/v1/acl/role", {"Name": "x", "ServiceIdentities": [{"ServiceName": "x"}]}),
    ("PUT", "/v1/acl/token", {}),
)
"""They name their objects ``x``, as the paths of `calls` do."""


def read_everything(api: ApiClient, responses: Responses) -> None:
    paths = {call.path for call in calls() if call.method == "GET" and call.name not in NOT_JSON}
    for path in sorted({*paths, *WITH_PARAMETERS}):
        with suppress(UserFacingError):  # it lacks the route, the object or the permission
            response = api.copy_with(wait_s=0.0).get(path)
            if "json" in response.headers.get("Content-Type", ""):
                responses.add("GET", path, response.json())


def is_ready(api: ApiClient) -> bool:
    with suppress(UserFacingError):
        return bool(api.acl.tokens.all().fetch() and api.catalog.nodes().fetch() and api.ca.roots().fetch()["Roots"])
    return False


def check_agent(port: int) -> None:
    api = ApiClient(f"127.0.0.1:{port}", PATIENCE_S, TOKEN)
    wait_until(lambda: is_ready(api))
    responses = Responses()
    read_everything(api, responses)
    for method, path, body in WRITES:
        with suppress(UserFacingError):  # an old Consul lacks some of them
            if (response := api.write(method, path, body)).body:
                responses.add(method, path, response.json())
    wait_until(lambda: api.health.proxies("x").fetch())
    read_everything(api, responses)
    narrow = api.acl.tokens.create({"Policies": [{"Name": "x"}]})["SecretID"]
    for token in (narrow, ""):
        read_everything(api.copy_with(token=token), responses)
    assert responses.missing == {}
    assert responses.types >= {"AgentServiceRow", "Check", "IntentionRow", "RoleRow", "SessionRow", "UpstreamRow"}


@contextmanager
def server(tree: Path, directory: Path) -> Iterator[int]:
    """Run a server with ACLs from a release's sources, and yield its HTTP port."""
    rpc, http = free_ports(2)
    (directory / "token").touch(0o600)
    (directory / "token").write_text(TOKEN)
    (directory / "cluster.toml").write_text(
        '[cluster]\ndata_dir = "data"\nacl_enabled = true\nacl_token_file = "token"\n'
        f'[nodes.x]\nrole = "server"\nrpc_port = {rpc}\nhttp_port = {http}\ndns_port = 0\n'
    )
    ensure_local_pki(load_config(directory / "cluster.toml"))
    agent = Agent(tree, directory / "cluster.toml", "x")
    try:
        yield http
    finally:
        agent.end()


@pytest.mark.parametrize("release", [PREVIOUS, None], ids=["previous", "current"])
def test_a_release_sends_the_required_fields(release: Release | None, tmp_path: Path) -> None:
    with server(released(release) if release else ROOT, tmp_path) as port:
        check_agent(port)


@pytest.mark.external
@pytest.mark.skipif(not CONSUL, reason="CONSUL_PROGRAM names no program")
def test_consul_sends_the_required_fields(tmp_path: Path) -> None:
    http, rpc, serf = free_ports(3)
    config = {
        "node_name": "x",
        "bind_addr": "127.0.0.1",
        "ports": {"http": http, "server": rpc, "serf_lan": serf, "serf_wan": -1, "dns": -1, "grpc": -1},
        "acl": {"enabled": True, "default_policy": "deny", "tokens": {"master": TOKEN, "agent": TOKEN}},
        "disable_update_check": True,
    }
    (tmp_path / "consul.json").write_text(json.dumps(config))
    with running(CONSUL, "agent", "-dev", "-config-file", str(tmp_path / "consul.json"), log=tmp_path / "log"):
        check_agent(http)
