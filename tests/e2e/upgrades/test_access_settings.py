"""Agents of 0.13.0 whose files lack the servers' access settings, or have keys that were ignored."""

from __future__ import annotations

import json
import os
import sys
import urllib.request
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from cli.api.client import Api
from cli.main import main
from tests.support.nodes.dev_agent import LICTOR, running
from tests.support.nodes.released import V0_13, released
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S
from tests.support.trust.shared_secret import KEYS, agent, has_members, holds

pytestmark = pytest.mark.slow

TOKEN = "11111111-2222-3333-4444-555555555555"
SERVER = {
    "server": True,
    "bootstrap": True,
    "acl": {"enabled": True, "default_policy": "deny", "tokens": {"initial_management": TOKEN}},
}


class Hosts:
    """A server and a client agent, each of either release."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        names = ("http", "server", "serf_lan")
        self._ports = {node: dict(zip(names, free_ports(3), strict=True)) for node in ("server", "client")}

    def run(self, node: str, config: dict[str, Any], *, is_old: bool) -> AbstractContextManager[object]:
        join = [f"127.0.0.1:{self._ports['server']['serf_lan']}"]
        file = self._directory / f"{node}.json"
        base = {"node_name": node, "encrypt": KEYS[0], "ports": self._ports[node], "retry_join": join}
        file.write_text(json.dumps(base | config))
        variables = {"PYTHONPATH": str(released(V0_13))} if is_old else {}
        return agent(self._directory / node, f"-config-file={os.path.relpath(file)}", **variables)

    def api(self, node: str, token: str = TOKEN) -> Api:
        return Api(f"127.0.0.1:{self._ports[node]['http']}", token=token, wait_s=PATIENCE_S)

    def wait_for_both(self) -> None:
        holds(lambda: has_members(self.api("client"), "server", "client"))


@contextmanager
def calls_without_intention(hosts: Hosts, directory: Path) -> Iterator[int]:
    """Run ``web`` on the server, and ``db`` on the client agent; yield the port of web's upstream."""
    hosts.wait_for_both()
    app, bind, *public = free_ports(4)
    sidecars = {
        ("server", "web"): {
            "Port": public[0],
            "Proxy": {"Upstreams": [{"DestinationName": "db", "LocalBindPort": bind}]},
        },
        ("client", "db"): {"Port": public[1]},
    }
    with ExitStack() as stack:
        stack.enter_context(
            running(sys.executable, "-m", "http.server", "-b", "127.0.0.1", str(app), log=directory / "app.log")
        )
        for (node, name), sidecar in sidecars.items():
            api = hosts.api(node)
            api.put("/v1/agent/service/register", {"Name": name, "Port": app, "Connect": {"SidecarService": sidecar}})
            flags = (f"-sidecar-for={name}", f"-http-addr={api.address}", f"-token={TOKEN}")
            stack.enter_context(running(*LICTOR, "connect", "proxy", *flags, log=directory / f"{name}.log"))
        yield bind


def responds(port: int) -> bool:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/", timeout=PATIENCE_S) as response:
        return bool(response.read())


def preview(api: Api, capsys: pytest.CaptureFixture[str]) -> tuple[str, str]:
    """Return the changes and what was not checked."""
    assert main(["upgrade", "-dry-run", "-json", "-http-addr", api.address, "-token", TOKEN]) == 0
    found = json.loads(capsys.readouterr().out)
    return "\n".join(f"{row['Name']}: {row['Change']}" for row in found["Changes"]), "\n".join(found["Unchecked"])


def test_a_dry_run_names_the_hosts_keys_and_callers(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    hosts = Hosts(tmp_path)
    keys = {
        "serf_lan_allowed_cidrs": ["127.0.0.0/8"],
        "addresses": {"http": f"127.0.0.1 unix://{tmp_path / 'api'}"},
        "unix_sockets": {"mode": "0600"},
    }
    with hosts.run("server", SERVER | keys, is_old=True):
        with hosts.run("client", {}, is_old=True):
            hosts.wait_for_both()
            holds(lambda: "client: it will enforce its servers' ACLs" in preview(hosts.api("server"), capsys)[0])
            changes, unchecked = preview(hosts.api("server"), capsys)
        assert "server: its agent will not start with serf_lan_allowed_cidrs" in changes
        assert "server: unix_sockets.mode takes effect" in changes
        assert "client: it will deny calls without an intention" in changes
        assert "the configuration files of client cannot be read from here" in unchecked
        holds(lambda: "have not reported their access settings: client" in preview(hosts.api("server"), capsys)[1])

        with (
            hosts.run("client", {"acl": {"enabled": True}}, is_old=True),
            calls_without_intention(hosts, tmp_path) as port,
        ):
            holds(lambda: responds(port))
            holds(lambda: "web: no intention allows its calls to db" in preview(hosts.api("server"), capsys)[0])


@pytest.mark.parametrize("is_server_old", [True, False])
def test_a_client_agent_enforces_acls_once_it_is_upgraded_and_can_be_rolled_back(
    tmp_path: Path, is_server_old: bool
) -> None:
    hosts = Hosts(tmp_path)
    keys = {"tls_min_version": "TLSv1_3", "unix_sockets": {"mode": "0600"}}
    with hosts.run("server", SERVER, is_old=is_server_old):
        for is_old in (True, False, True):
            with hosts.run("client", keys, is_old=is_old):
                hosts.wait_for_both()
                assert bool(hosts.api("client", token="").get("/v1/catalog/nodes").json()) == is_old
