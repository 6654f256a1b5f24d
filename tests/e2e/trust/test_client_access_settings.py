"""A client agent whose access settings are more permissive than those of its servers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from cli.api.client import Api
from cli.errors import UserFacingError
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until
from tests.support.trust.shared_secret import agent, has_members

pytestmark = pytest.mark.slow

TOKEN = "11111111-2222-3333-4444-555555555555"


@contextmanager
def cluster(directory: Path, *client_flags: str) -> Iterator[tuple[Api, Api]]:
    """Run a server that denies by default, and a client agent; yield their APIs."""
    http, rpc, join, client_http = free_ports(4)
    acl = f'-hcl=acl {{ enabled = true, default_policy = "deny", tokens {{ master = "{TOKEN}" }} }}'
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
    with agent(directory / "dev", *dev, acl), agent(directory / "client", *flags):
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
        wait_until(lambda: bool(reported(server)))
        (text,) = reported(server)
        assert "on client, default_intention_policy is allow" in text


def test_a_client_without_acls_is_reported(tmp_path: Path) -> None:
    with cluster(tmp_path, '-hcl=default_intention_policy = "deny"') as (server, client):
        wait_until(lambda: bool(reported(server)))
        (text,) = reported(server)
        assert "on client, ACLs are disabled" in text
        assert "ACLs are disabled" in (tmp_path / "client.log").read_text()
        with pytest.raises(UserFacingError, match=r"Permission denied.*ACLs are disabled"):
            client.put("/v1/kv/key", b"value")


def test_a_client_with_the_same_settings_is_not_reported(tmp_path: Path) -> None:
    with cluster(tmp_path, '-hcl=acl { enabled = true, default_policy = "deny" }') as (server, _):
        assert reported(server) == []
        assert "on this agent" not in (tmp_path / "client.log").read_text()
