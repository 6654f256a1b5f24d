"""A client agent whose access settings are more permissive than those of its servers."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from cli.api.client import Api
from cli.errors import Rejected
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.trust.shared_secret import KEYS, accepts_writes, agent, has_members, holds

pytestmark = pytest.mark.slow

TOKEN = "11111111-2222-3333-4444-555555555555"


def acl_flag(policy: str) -> str:
    return f'-hcl=acl {{ enabled = true, default_policy = "{policy}", tokens {{ master = "{TOKEN}" }} }}'


def has_acls(api: Api) -> bool:
    return bool(api.get("/v1/agent/self").json()["DebugConfig"]["ACLsEnabled"])


def intention_default(api: Api) -> str:
    return str(api.get("/v1/agent/self").json()["DebugConfig"]["DefaultIntentionPolicy"])


@contextmanager
def cluster(directory: Path, *client_flags: str) -> Iterator[tuple[Api, Api]]:
    """Run a server that denies by default, and a client agent; yield their APIs."""
    http, rpc, join, client_http = free_ports(4)
    dev = (
        "-dev",
        "-node=dev",
        f"-http-port={http}",
        f"-server-port={rpc}",
        f"-serf-lan-port={join}",
        "-grpc-port=-1",
    )
    flags = ("-node=client", f"-http-port={client_http}", f"-retry-join=127.0.0.1:{join}", *client_flags)
    server, client = (Api(f"127.0.0.1:{port}", wait_s=PATIENCE_S, token=TOKEN) for port in (http, client_http))
    with agent(directory / "dev", *dev, acl_flag("deny")), agent(directory / "client", *flags):
        wait_until(lambda: all(has_members(api, "dev", "client") for api in (server, client)), 2 * PATIENCE_S)
        yield server, client


def reported(api: Api) -> list[str]:
    problems = api.get("/v1/mesh/status", {"fresh": ""}).json()["Troubles"]
    return [problem["Text"] for problem in problems if problem["Cause"] == "access-settings"]


def test_a_client_with_acls_denies_by_default_if_its_servers_do(tmp_path: Path) -> None:
    with cluster(tmp_path, "-hcl=acl { enabled = true }") as (server, client):
        assert "consul" in client.get("/v1/catalog/services").json()
        response = client.copy_with(token="").get("/v1/catalog/services")
        assert (response.json(), response.headers["X-Consul-Default-ACL-Policy"]) == ({}, "deny")
        assert intention_default(client) == "deny"
        assert reported(server) == []


def test_a_default_for_intentions_in_a_clients_files_stays_and_is_reported(tmp_path: Path) -> None:
    with cluster(tmp_path, '-hcl=default_intention_policy = "allow"') as (server, client):
        wait_until(lambda: bool(reported(server)))
        (text,) = reported(server)
        assert "on client, default_intention_policy is allow" in text
        assert (has_acls(client), intention_default(client)) == (True, "allow")


@pytest.mark.parametrize("flags", [(), ("-hcl=acl { enabled = false }",)])
def test_a_client_without_acls_enforces_its_servers_from_the_join(tmp_path: Path, flags: tuple[str, ...]) -> None:
    with cluster(tmp_path, *flags) as (server, client):
        assert client.copy_with(token="").get("/v1/catalog/services").json() == {}
        assert client.put("/v1/kv/key", b"value").json()
        assert reported(server) == []
        assert "starts again" not in (tmp_path / "client.log").read_text()


def test_a_client_follows_each_change_of_its_server_and_remembers_it(tmp_path: Path) -> None:
    http, rpc, join, client_http, client_join = free_ports(5)
    server_flags = (f"-http-port={http}", f"-server-port={rpc}", f"-serf-lan-port={join}", "-server", "-bootstrap")
    client_flags = (f"-http-port={client_http}", f"-serf-lan-port={client_join}", f"-retry-join=127.0.0.1:{join}")
    run_server = partial(agent, tmp_path / "server", "-node=server", f"-encrypt={KEYS[0]}", *server_flags)
    run_client = partial(agent, tmp_path / "client", "-node=client", f"-encrypt={KEYS[0]}", *client_flags)
    client = Api(f"127.0.0.1:{client_http}", wait_s=PATIENCE_S, token=TOKEN)
    anonymous = client.copy_with(token="")

    def state() -> tuple[bool, str, bool]:
        return has_acls(client), intention_default(client), bool(anonymous.get("/v1/catalog/nodes").json())

    with run_client() as process:
        for policy, expected in (
            ("", (False, "allow", True)),
            ("allow", (True, "allow", True)),
            ("deny", (True, "deny", False)),
            ("allow", (True, "allow", True)),
            ("", (False, "allow", True)),
            ("deny", (True, "deny", False)),
        ):
            with run_server(*([acl_flag(policy)] if policy else [])):
                holds(lambda expected=expected: state() == expected and accepts_writes(client))
        wait_until(lambda: '"deny"' in (tmp_path / "client/data/client/servers-access.json").read_text())
        assert process.poll() is None
    with run_client():
        wait_until(lambda: "ready: node" in (tmp_path / "client.log").read_text().rpartition("stopped: node")[2])
        with pytest.raises(Rejected):
            anonymous.copy_with(wait_s=0).get("/v1/agent/self")


def test_a_client_with_the_same_settings_is_not_reported(tmp_path: Path) -> None:
    with cluster(tmp_path, '-hcl=acl { enabled = true, default_policy = "deny" }') as (server, _):
        assert reported(server) == []
        assert "on this agent" not in (tmp_path / "client.log").read_text()
