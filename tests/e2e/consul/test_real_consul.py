"""Real Consul with Lictor: its CLI, its proxy, and migration of its data.

Runs where ``CONSUL_PROGRAM`` names Consul's program; `.ci/full` installs one where it can.
"""

import contextlib
import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from node.api.client.client import ApiClient
from tests.support.api import blocking_matrix
from tests.support.nodes.dev_agent import LICTOR, answers, dev_agent, running, typed
from tests.support.ports import free_ports
from tests.support.promises import wait_until

CONSUL = os.environ.get("CONSUL_PROGRAM", "")
pytestmark = [pytest.mark.external, pytest.mark.skipif(not CONSUL, reason="CONSUL_PROGRAM names no program")]


@pytest.fixture(scope="module")
def lictor(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A Lictor agent, as its address."""
    with dev_agent(tmp_path_factory.mktemp("lictor")) as address:
        yield address


@pytest.fixture(scope="module")
def consul(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    """A Consul agent, as its address."""
    http, server, serf, wan = free_ports(4)
    ports = ("-http-port", http, "-server-port", server, "-serf-lan-port", serf, "-serf-wan-port", wan)
    log = tmp_path_factory.mktemp("consul") / "log"
    none = ("-dns-port=-1", "-grpc-port=-1", "-bind=127.0.0.1")
    with running(CONSUL, "agent", "-dev", *map(str, ports), *none, log=log):
        wait_until(lambda: answers(f"127.0.0.1:{http}", [CONSUL]), explain=log.read_text)
        yield f"127.0.0.1:{http}"


def test_the_consul_cli_works_against_lictor(lictor: str, tmp_path: Path) -> None:
    def consul(*words: str) -> str:
        return typed(lictor, [CONSUL], *words)

    assert "alive" in consul("members")
    consul("kv", "put", "shop/open", "yes")
    saved = str(tmp_path / "backup.snap")
    assert "Saved and verified snapshot" in consul("snapshot", "save", saved)
    consul("kv", "delete", "shop/open")
    assert "Index" in consul("snapshot", "inspect", saved)
    consul("snapshot", "restore", saved)
    assert consul("kv", "get", "shop/open") == "yes\n"
    assert consul("lock", "shop/lock", "echo held") == "held\n"
    assert consul("operator", "raft", "list-peers").count("leader") == 1


@pytest.fixture
def new_lictor(tmp_path: Path) -> Iterator[str]:
    """An agent that was never restored from a backup, after which an import would need ``-overwrite``."""
    with dev_agent(tmp_path) as address:
        yield address


def test_consul_data_is_migrated(new_lictor: str, consul: str, tmp_path: Path) -> None:
    entry = tmp_path / "entry.hcl"
    entry.write_text('Kind = "service-defaults" Name = "shop" Protocol = "http"'.replace('" ', '"\n'))
    typed(consul, [CONSUL], "kv", "put", "-flags=7", "shop/limit", "12")
    typed(consul, [CONSUL], "config", "write", str(entry))
    typed(consul, [CONSUL], "intention", "create", "web", "shop")
    saved = str(tmp_path / "consul.snap")
    typed(consul, [CONSUL], "snapshot", "save", saved)

    report = json.loads(typed(new_lictor, LICTOR, "import", "-from", consul, "-json"))
    assert {(one["Kind"], one["Name"]) for one in report["Changes"]} >= {
        ("key", "shop/limit"),
        ("service-defaults", "shop"),
        ("intention", "web => shop"),
    }
    assert "Flags            7" in typed(new_lictor, [CONSUL], "kv", "get", "-detailed", "shop/limit")
    assert '"Protocol": "http"' in typed(
        new_lictor, [CONSUL], "config", "read", "-kind=service-defaults", "-name=shop"
    )
    assert typed(new_lictor, [CONSUL], "intention", "check", "web", "shop") == "Allowed\n"
    again = json.loads(typed(new_lictor, LICTOR, "import", "-from", saved, "-json"))
    assert again["Changes"] == [], "a snapshot file says the same as the cluster"


def test_indexes_advance_as_consuls_do(lictor: str, consul: str) -> None:
    def has_registered_itself() -> bool:
        rows = ApiClient(consul).get("/v1/catalog/service/consul").json()
        return bool(rows and rows[0]["TaggedAddresses"])

    wait_until(has_registered_itself)
    ours = blocking_matrix.record(lictor)
    theirs = blocking_matrix.record(consul)
    assert ours.changed - ours.advanced == set()
    assert (theirs.changed & theirs.advanced) - ours.advanced == set()
    # Clients take these indexes as signals for a whole table. Elsewhere, Consul 1.7 also advances for unrelated rows.
    tables = ("catalog/services", "catalog/nodes", "kv/cart/?keys", "kv/cart/?recurse", "session/list")
    assert {cell for cell in theirs.advanced - ours.advanced if cell[1] in tables} == set()


def test_consuls_proxy_calls_and_is_called(lictor: str, tmp_path: Path) -> None:
    app, to_api, to_db, *publics = free_ports(6)
    (tmp_path / "index.html").write_text("from the app\n")
    sidecar = {"proxy": {"upstreams": [{"destination_name": "api", "local_bind_port": to_api}]}}
    for name, about, public in zip(("api", "db", "web"), ({}, {}, sidecar), publics, strict=True):
        service = {"name": name, "port": app, "connect": {"sidecar_service": {**about, "port": public}}}
        (tmp_path / f"{name}.json").write_text(json.dumps({"service": service}))
        typed(lictor, [CONSUL], "services", "register", str(tmp_path / f"{name}.json"))
    for destination in ("api", "db"):
        typed(lictor, [CONSUL], "intention", "create", "web", destination)

    def page(port: int) -> bytes:
        url = f"http://127.0.0.1:{port}/"
        return subprocess.run(["curl", "-s", "-m", "5", url], capture_output=True, check=False).stdout

    connect = ("connect", "proxy", "-http-addr", lictor)
    with contextlib.ExitStack() as programs:
        for name, command in {
            "app": (sys.executable, "-m", "http.server", str(app), "-b", "127.0.0.1", "-d", str(tmp_path)),
            "api": (CONSUL, *connect, "-sidecar-for", "api"),
            "web": (*LICTOR, "connect", "-http-addr", lictor, "-sidecar-for", "web"),
            "db": (*LICTOR, "connect", "-http-addr", lictor, "-sidecar-for", "db"),
            "caller": (CONSUL, *connect, "-service", "web", "-upstream", f"db:{to_db}"),
        }.items():
            programs.enter_context(running(*command, log=tmp_path / f"{name}.log"))
        for port in (to_api, to_db):
            wait_until(lambda port=port: page(port) == b"from the app\n", explain=lambda port=port: page(port))
