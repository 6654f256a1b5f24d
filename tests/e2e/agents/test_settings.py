"""Settings on real agents: additions to a ``cluster.toml``, the cluster's values, an upgrade and a rollback."""

import json
import os
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from node.processes.sidecar.startup import RetryingApi
from tests.support.nodes.released import command
from tests.support.nodes.set_up_hosts import SetUpHost, set_up_hosts
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[3]
POLICY = "DefaultIntentionPolicy"
WITHOUT_PODS = """
import asyncio, os, sys
if sys.argv[1] == "kubernetes":
    try:
        from node.kubernetes import agent  # up to 0.7.0
    except ImportError:
        from node.processes.kubernetes import agent
    join = agent.join_cluster  # a pod has its own DNS port
    agent.join_cluster = lambda *args, **more: join(*args[:4], args[4] | {"dns_port": 0}, **more)
    agent.SOCKET = os.environ["SOCKET"]
    agent._watch_pods = lambda agent: asyncio.Event().wait()
from cli.main import main
sys.exit(main(sys.argv[1:]))
"""


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SetUpHost]:
    """A server whose settings are not the defaults."""
    with set_up_hosts(tmp_path_factory.mktemp("settings"), "server") as (server,):
        server.set_up_server()
        server.shell("lictor settings set dns_domain mesh.example; lictor join-token create -name all >join.token")
        yield server


@contextmanager
def agent(server: SetUpHost, host: SetUpHost, tree: Path, arguments: Sequence[str]) -> Iterator[RetryingApi]:
    socket = server.home / "pod.sock"
    address = f"unix://{socket}" if arguments[0] == "kubernetes" else host.api().address
    variables = os.environ | {"NODE_NAME": "node", "NODE_IP": "127.0.0.1", "SOCKET": str(socket)}
    program = command(tree, "-c", WITHOUT_PODS, *arguments)
    file = host.home / "log"
    with file.open("w") as log, subprocess.Popen(program, stderr=log, env=variables) as process:
        try:
            wait_until(lambda: "ready: " in file.read_text(), 2 * PATIENCE_S, explain=file.read_text)
            yield RetryingApi(address, token=server.token("management"), retry_for_s=PATIENCE_S)
        finally:
            process.terminate()


def effective(api: RetryingApi) -> dict[str, Any]:
    return api.get("/v1/agent/self").json()["DebugConfig"]


def test_a_joined_host_takes_further_files_and_follows_its_server(server: SetUpHost, tmp_path: Path) -> None:
    host = SetUpHost(tmp_path / "joined")
    watch = {"type": "nodes", "args": ["touch", str(tmp_path / "watched")]}
    added = {
        "service": {"name": "web"},
        "watches": [watch],
        "acl": {"tokens": {"default": server.token("management")}},
    }
    (tmp_path / "added.json").write_text(json.dumps(added))
    flags = f"agent {host.flags} -data-dir {host.directory} -token-file {server.home}/join.token -set log.json=true"
    with agent(server, host, ROOT, flags.split()) as api:
        file = host.directory / "cluster.toml"
        written = file.read_text()
        file.write_text(f'{written}include = ["{tmp_path}/added.json"]\n')
        api.put("/v1/agent/reload")
        assert "web" in api.get("/v1/agent/services").json()
        wait_until((tmp_path / "watched").exists)
        file.write_text(written)
        api.put("/v1/agent/reload")
        assert api.get("/v1/agent/services").json() == {}

        server.shell(
            """sed -i '/^.cluster/a default_intention_policy = "allow"' lictor/cluster.toml; lictor reload"""
        )
        wait_until(lambda: effective(api)[POLICY] == "allow")
        access = ("-http-addr", api.address, "-token-file", f"{server.directory}/tokens/management")
        listing = subprocess.check_output([*server.program, "settings", "list", *access], text=True)
        assert "allow cluster, from the configuration of server" in " ".join(listing.split())
        server.shell("sed -i /default_intention_policy/d lictor/cluster.toml; lictor reload")
        wait_until(lambda: effective(api)[POLICY] == "deny")
    assert file.read_text() == written
    assert all("@message" in json.loads(line) for line in (host.home / "log").read_text().splitlines())


def test_set_names_the_nodes_that_keep_their_own_value(server: SetUpHost, tmp_path: Path) -> None:
    host = SetUpHost(tmp_path / "keeper")
    name = "default_intention_policy"
    flags = f"agent {host.flags} -data-dir {host.directory} -token-file {server.home}/join.token -set {name}=allow"
    access = ("-http-addr", server.api().address, "-token-file", f"{server.directory}/tokens/management")

    def keepers(value: str) -> list[str]:
        words = [*server.program, "settings", "set", "-json", *access, name, value]
        return list(json.loads(subprocess.check_output(words))["OwnValues"].values())

    with agent(server, host, ROOT, flags.split()):
        wait_until(lambda: keepers("deny") == ["allow"])
        words = [*server.program, "settings", "set", *access, name, "deny"]
        done = subprocess.run(words, capture_output=True, text=True, check=True)
        assert "is already deny, except on the nodes below" in done.stdout
        assert "it stays allow" in done.stderr


def test_a_team_token_that_hides_the_instances_is_blamed(server: SetUpHost) -> None:
    api = server.api(server.token("management"))
    api.put("/v1/agent/service/register", {"Name": "shop", "Port": 1, "Connect": {"SidecarService": {}}})
    api.put("/v1/acl/policy", {"Name": "shop", "Rules": 'service "shop" { policy = "write" }'})
    token = api.put("/v1/acl/token", {"Policies": [{"Name": "shop"}]}).json()["SecretID"]
    for words in (["tap"], ["top", "-once"]):
        program = [*server.program, *words, "-http-addr", api.address, "-token", token, "shop"]
        done = subprocess.run(program, capture_output=True, text=True, check=False, timeout=PATIENCE_S)
        assert "the token may hide the instances of 'shop'" in done.stderr
    api.put("/v1/agent/service/deregister/shop")


def test_a_sidecar_and_its_workers_log_json(server: SetUpHost) -> None:
    flags = f"-http-addr {server.api().address} -token-file {server.directory}/tokens/management"
    sidecar = {"Port": free_ports(1)[0]}
    service = {"Name": "api", "Port": 1, "Connect": {"SidecarService": sidecar}}
    server.api(server.token("management")).put("/v1/agent/service/register", service)
    program = [*server.program, *f"connect -sidecar-for api -workers 2 -verbose -log-json {flags}".split()]
    file = server.home / "sidecar.log"
    with file.open("w") as log, subprocess.Popen(program, stdout=log, stderr=log) as process:
        try:
            wait_until(lambda: "is ready" in file.read_text(), 2 * PATIENCE_S, explain=file.read_text)
        finally:
            process.terminate()
    assert all("@message" in json.loads(line) for line in file.read_text().splitlines())


def write_by_hand(server: SetUpHost, host: SetUpHost) -> None:
    server.shell(f"lictor tls cert create -dir lictor/tls -node {host.name} -role client")
    host.directory.mkdir()
    (host.directory / "cluster.toml").write_text(
        f'[cluster]\nacl_enabled = true\ntls_dir = "{server.directory}/tls"\n'
        f'[nodes.server]\nrole = "server"\nrpc_port = {server.rpc_port}\n'
        f'[nodes.{host.name}]\nrole = "client"\nhttp_port = {host.http_port}\ndns_port = 0\n'
    )
