"""Federation as users start it: ``cluster up -datacenters``, and agents with Consul's flags."""

import json
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from cli.api.client import Api
from cli.errors import UserFacingError
from cli.main import main
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, wait_until

pytestmark = pytest.mark.slow

KEY, OTHER_KEY = "pUqJrVyVRj5jsiYEkM/tFQYfWyJIv4s3XkvDwy7Cu5s=", "aPuGh+5UDskRAbkLaXRzFoSOcSM+5vAK+NEYOWHJH7w="


def test_cluster_up_runs_two_datacenters(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    directory = tmp_path / "data"

    def cluster(*arguments: str, exit_code: int = 0) -> str:
        command = ["cluster", arguments[0], "-dir", str(directory), *arguments[1:]]
        if arguments[0] in ("up", "start"):  # the nodes must not be children of this process
            done = subprocess.run(
                [sys.executable, "-P", "-m", "cli", *command], capture_output=True, text=True, check=False
            )
            assert done.returncode == exit_code, done.stderr
            return done.stdout + done.stderr
        assert main(command) == exit_code
        return "".join(capsys.readouterr())

    def links() -> list[str]:
        return [row["state"] for row in json.loads(cluster("status", "-json")) if row["role"] == "link"]

    try:
        cluster("up", "-datacenters", "2", "-servers", "1", "-clients", "0", "-port-offset", "auto")
        first, second = (row["http"] for row in json.loads(cluster("status", "-json")) if row["role"] == "server")
        assert main(["kv", "put", "-http-addr", first, "-datacenter", "dc2", "greeting", "hello"]) == 0
        assert Api(second).get("/v1/kv/greeting").json()[0]["Value"] == "aGVsbG8="
        resolver = tmp_path / "resolver.hcl"
        resolver.write_text('Kind = "service-resolver"\nName = "a"\nRedirect { Service = "b", Datacenter = "dc2" }')
        assert main(["apply", "-http-addr", second, "-dry-run", "-f", str(resolver)]) == 0

        assert "Partitioned: dc2" in cluster("partition", "dc2")
        wait_until(lambda: links() == ["down", "down"])
        assert main(["kv", "get", "-http-addr", first, "-datacenter", "dc2", "greeting"]) != 0
        assert "No path to datacenter 'dc2'" in capsys.readouterr().err
        cluster("kill", "dc2")
        cluster("start", "dc2")
        assert "lictor cluster heal" in cluster("status")
        cluster("pause", "server-1.dc1")
        cluster("heal")
        cluster("resume")
        wait_until(lambda: links() == ["up", "up"])

        assert "NODE.DATACENTER" in cluster("kill", "leader", exit_code=2)
        assert "has 2" in cluster("up", "-datacenters", "3", exit_code=2)
        assert "Killed server-1.dc2" in cluster("kill", "leader.dc2")
        assert "To start the dead nodes" in cluster("status", exit_code=1)
        cluster("start", "dc2")
        assert links() == ["up", "up"]
    finally:
        cluster("down", "-remove")
    assert not directory.exists()


@contextmanager
def server(directory: Path, *flags: str) -> Iterator[tuple[Api, int]]:
    """Run the only server of the datacenter that the directory is named after; yield its API and its WAN port."""
    http, rpc, lan, wan = free_ports(4)
    command = [
        sys.executable, "-P", "-m", "cli", "agent", "-bind=127.0.0.1", "-dns-port=-1", "-grpc-port=-1", "-node=same",
        f"-datacenter={directory.name}", f"-http-port={http}", f"-server-port={rpc}", f"-serf-lan-port={lan}",
        f"-serf-wan-port={wan}", *flags,
    ]  # fmt: skip
    command += [] if "-dev" in flags else ["-server", "-bootstrap", f"-data-dir={directory}"]
    log = directory.with_suffix(".log")
    with log.open("a") as file, subprocess.Popen(command, stdout=file, stderr=file) as process:
        try:
            yield Api(f"127.0.0.1:{http}", wait_s=1.0), wan
        finally:
            process.send_signal(signal.SIGTERM)
            process.wait(PATIENCE_S)
    assert process.returncode == 0, log.read_text()


def has_servers(api: Api, *names: str) -> bool:
    try:
        members = api.get("/v1/agent/members", {"wan": "1"}).json()
    except UserFacingError:
        return False
    return sorted(row["Name"] for row in members if row["Status"] == 1) == list(names)


@pytest.mark.parametrize("flag", [f"-encrypt={KEY}", "-dev"], ids=["encrypt", "dev"])
def test_servers_federate_by_retry_join_wan(tmp_path: Path, flag: str) -> None:
    with server(tmp_path / "dc1", flag) as (dc1, port):
        join = f"-retry-join-wan=127.0.0.1:{port}"
        with (
            server(tmp_path / "dc2", flag, join) as (dc2, _),
            server(tmp_path / "dc3", f"-encrypt={OTHER_KEY}", join),
        ):
            for api in (dc1, dc2):
                wait_until(lambda: has_servers(api, "same.dc1", "same.dc2"))  # noqa: B023
            dc1.put("/v1/kv/key", b"x", params={"dc": "dc2"})
            assert dc2.get("/v1/kv/key").json()[0]["Value"] == "eA=="
            wait_until(lambda: "a different `encrypt` key" in (tmp_path / "dc3.log").read_text())
            assert dc1.get("/v1/catalog/datacenters").json() == ["dc1", "dc2"]


def test_a_cluster_without_links_loads_no_link_code(tmp_path: Path) -> None:
    script = """
import asyncio, pathlib, sys
from tests.support.nodes.federation import Federation

async def run():
    alone = Federation(pathlib.Path(sys.argv[1]), None).add("dc1", clients=1, has_key=False)
    await alone.start()
    print(sorted(name for name in sys.modules if name.startswith(tuple(sys.argv[2:]))))
    print([task for task in asyncio.all_tasks() if "node/multicluster/federation" in repr(task)])
    await alone.stop()

asyncio.run(run())
"""
    entry_points = {
        "node.config.auto_join.": (),
        "node.multicluster.consul_fallback.": (),
        "node.api.dns.datacenters": (),
        "node.multicluster.federation.": ("api", "server"),
        "node.api.http.server.datacenters": (),
        "node.multicluster.links.": ("local_cluster",),
        "node.multicluster.peering.": ("own_cluster", "port", "server", "token"),
        "node.multicluster.replication.": ("links", "local", "messages", "progress", "roles", "sealing", "service"),
    }
    command = [sys.executable, "-c", script, str(tmp_path), *entry_points]
    done = subprocess.run(command, cwd=Path(__file__).parents[3], capture_output=True, text=True, check=True)
    modules = [prefix + name for prefix, names in entry_points.items() for name in names]
    assert done.stdout.splitlines() == [str(modules), "[]"]
