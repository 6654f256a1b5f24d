"""A live migration from real Consul that is refused, abandoned or interrupted."""

import json
import os
import select
import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from cli.api.client import Api
from cli.errors import Rejected
from node.backend.protocol.migration_rpcs import Part
from node.migration.clusters import Consul, Lictor, wait_for
from node.migration.errors import MigrationError
from node.migration.mirror.rounds import run_mirror
from node.migration.snapshot import take_snapshot
from raftstate.model.rows.migration import Phase
from raftstate.state.commands import EndMigration, SetMigrationPhase, StartMigration
from tests.support.nodes.dev_agent import LICTOR, dev_agent, running, typed
from tests.support.ports import free_ports

CONSUL = os.environ.get("CONSUL_PROGRAM", "")
MESH = 'connect { enabled = true ca_config { cluster_id = "5d1c7e9a-3b2f-4c80-9e6d-7a4b1f0c2d38" } }'
WAIT_S = 90.0
CONNECTIONS_MAX = 40

pytestmark = [
    pytest.mark.slow,
    pytest.mark.external,
    pytest.mark.skipif(not CONSUL, reason="CONSUL_PROGRAM names no program"),
]


class Pair:
    """One server of each side."""

    def __init__(self, directory: Path, stack: ExitStack, connections_max: int) -> None:
        self.directory = directory
        self.stack = stack
        ports = dict(zip(("http", "dns", "server", "serf_lan", "serf_wan"), free_ports(5), strict=True))
        config = {
            "server": True,
            "bootstrap": True,
            "node_name": "old",
            "bind_addr": "127.0.0.1",
            "ports": ports,
            "data_dir": str(directory / "consul"),
            "pid_file": str(directory / "pid"),
            "disable_update_check": True,
            "performance": {"raft_multiplier": 1},
            "limits": {"http_max_conns_per_client": connections_max},
        }
        (directory / "consul.json").write_text(json.dumps(config))
        self.old = Api(f"127.0.0.1:{ports['http']}", WAIT_S)
        self.stop = f"kill $(cat {directory}/pid)"
        self.start_consul()
        flags = ("-node=new", f"-pid-file={directory}/lictor.pid", "-hcl", MESH)
        self.new = Api(stack.enter_context(dev_agent(directory, *flags)), WAIT_S)
        self.flags = ("-from", self.old.address, "-http-addr", self.new.address)

    def start_consul(self) -> None:
        command = (CONSUL, "agent", f"-config-file={self.directory}/consul.json", "-hcl", MESH)
        self.stack.enter_context(running(*command, log=self.directory / "consul.log"))
        wait_for(lambda: "" if self.old.get("/v1/health/service/consul").json() else "no server", WAIT_S)

    def register(self, name: str, tag: str) -> None:
        service = {"Service": name, "Tags": [tag]}
        check = {"Name": name, "ServiceID": name}
        self.old.put(
            "/v1/catalog/register", {"Node": "shared", "Address": "127.0.0.2", "Service": service, "Check": check}
        )

    def run(self, *words: str) -> str:
        done = subprocess.run([*LICTOR, *words, *self.flags], capture_output=True, text=True, check=False)
        return done.stdout + done.stderr

    def mirror(self) -> AbstractContextManager[None]:
        return running(*LICTOR, "migrate", "run", *self.flags, log=self.directory / "mirror.log")

    def synchronize(self) -> None:
        Lictor(self.new).wait_for_mirror(*Part, timeout_s=WAIT_S)

    def kill_worker(self) -> None:
        """Kill the child process of Lictor's leader."""
        (worker,) = psutil.Process(int((self.directory / "lictor.pid").read_text())).children()
        worker.kill()

    def wait_for_finding(self, code: str) -> None:
        wait_for(lambda: "" if code in self.new.get("/v1/mesh/status").text else f"no {code}", WAIT_S)


@pytest.fixture
def pair(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[Pair]:
    with ExitStack() as stack:
        yield Pair(tmp_path, stack, getattr(request, "param", 200))


def test_a_refused_or_aborted_migration_leaves_consul_as_it_was(pair: Pair) -> None:
    gateway = {"Service": "gateway", "Kind": "mesh-gateway", "Port": 8443}
    pair.old.put("/v1/catalog/register", {"Node": "external", "Address": "192.0.2.1", "Service": gateway})
    pair.register("rejected", "\x1b")
    pair.new.put("/v1/kv/own", b"value")
    refusal = pair.run("migrate", "run")
    assert "service rejected on shared: tag of service" in refusal
    pair.old.put("/v1/catalog/deregister", {"Node": "shared"})
    assert "it is a mesh-gateway" in refusal
    assert "Lictor has keys" in refusal
    assert Lictor(pair.new).status().migration is None
    pair.old.put("/v1/catalog/deregister", {"Node": "external", "ServiceID": "gateway"})
    pair.new.write("DELETE", "/v1/kv/own")
    pair.old.put("/v1/agent/service/register", {"Name": "scheduler"})
    wait_for(lambda: "" if pair.old.get("/v1/catalog/service/scheduler").json() else "not registered", WAIT_S)
    findings = pair.run("migrate", "check")
    assert "reads the private key" in findings
    assert "service scheduler on Consul's server old" in findings
    paths = ("/v1/catalog/nodes", "/v1/health/state/any", "/v1/connect/ca/roots")
    before = [pair.old.get(path).json() for path in paths]

    with pair.mirror():
        pair.synchronize()
        assert pair.old.get("/v1/catalog/node/new").json()
        pair.register("rejected", "\x1b")
        pair.register("orders:1.0", "x" * 300)
        wait_for(lambda: "" if pair.new.get("/v1/health/checks/orders:1.0").json() else "not copied", WAIT_S)
        wait_for(
            lambda: "" if "service rejected" in pair.new.get("/v1/operator/migration").text else "no error", WAIT_S
        )
        pair.old.put("/v1/catalog/deregister", {"Node": "shared"})
        pair.new.put("/v1/kv/key", b"written through Lictor")
        pair.new.put("/v1/config", {"Kind": "service-defaults", "Name": "web", "Protocol": "http"})
        pair.synchronize()
        assert pair.new.get("/v1/config/service-defaults").json()
    pair.kill_worker()
    pair.old.write("DELETE", "/v1/config/service-defaults/web")
    pair.synchronize()  # without the command
    assert pair.new.get("/v1/config/service-defaults").json() == []
    assert "is aborted" in pair.run("migrate", "abort")
    assert [pair.old.get(path).json() for path in paths] == before
    assert pair.old.get("/v1/kv/key", {"raw": ""}).text == "written through Lictor"


@pytest.mark.smoke
def test_a_handover_that_fails_or_crashes_loses_nothing(pair: Pair) -> None:
    pair.old.put("/v1/catalog/register", {"Node": "external", "Address": "192.0.2.1", "Service": {"Service": "db"}})
    with pair.mirror():
        pair.synchronize()
        pair.run("migrate", "finish", "-stop-consul", "kill -9 $PPID")
        pair.wait_for_finding("migration-paused")
        typed(pair.new.address, LICTOR, "migrate", "resume")
        assert pair.new.put("/v1/kv/resumed", b"1").json() is True

        late_write = f"{CONSUL} kv put -http-addr {pair.old.address} late 1; {pair.stop}"
        assert "changed during the handover" in pair.run("migrate", "finish", "-stop-consul", late_write)
        pair.wait_for_finding("migration-out-of-sync")
        assert pair.new.get("/v1/catalog/service/db").json()
        with pytest.raises(Rejected, match="cannot be reached"):
            pair.new.put("/v1/kv/unacknowledged", b"1")

        pair.start_consul()
        lost, rival = (pair.new.put("/v1/session/create", {"LockDelay": "60s"}).json()["ID"] for _ in range(2))
        assert pair.new.put("/v1/kv/lock", b"", {"acquire": lost}).json() is True
        pair.new.put(f"/v1/session/destroy/{lost}")
        pair.run("migrate", "finish", "-stop-consul", f"{pair.stop}; kill -9 $PPID")
        pair.wait_for_finding("migration-paused")
        pair.kill_worker()
        wait_for(lambda: "not finished" if Lictor(pair.new).status().migration else "", WAIT_S)
    assert pair.new.put("/v1/kv/lock", b"", {"acquire": rival}).json() is False  # the lock delay continues
    assert pair.new.put("/v1/kv/other", b"", {"acquire": rival}).json() is True
    assert pair.new.get("/v1/kv/late", {"raw": ""}).text == "1"
    assert [node["Node"] for node in pair.new.get("/v1/catalog/nodes").json()] == ["external", "new"]
    assert "root is retired" in typed(pair.new.address, LICTOR, "migrate", "retire-root")


@pytest.mark.parametrize("crashes", [False, True])
def test_the_command_hands_over_if_the_leader_has_no_job(pair: Pair, crashes: bool) -> None:
    """A migration that 0.6.0 has started has none."""
    pair.old.put("/v1/kv/key", b"value")
    consul, lictor = Consul([pair.old]), Lictor(pair.new)
    lictor.write(StartMigration(consul.for_agents()))
    mirror = threading.Thread(target=run_mirror, args=(consul, lictor, "command", print), daemon=True)
    mirror.start()
    try:
        pair.synchronize()
        if crashes:
            pair.run("migrate", "finish", "-stop-consul", f"{pair.stop}; kill -9 $PPID")
            wait_for(lambda: "Consul runs" if pair.old.is_reachable() else "", WAIT_S)
        assert "is finished" in pair.run("migrate", "finish", "-stop-consul", "true" if crashes else pair.stop)
    finally:
        if lictor.status().migration is not None:  # the mirror ends only with the migration
            lictor.write(SetMigrationPhase(Phase.ABORTING, "test"))
            lictor.write(EndMigration("test"))
        mirror.join(WAIT_S)
    assert pair.new.get("/v1/kv/key", {"raw": ""}).text == "value"


@pytest.mark.parametrize("pair", [CONNECTIONS_MAX], indirect=True)
def test_consuls_connection_limit_is_named_before_and_when_it_is_reached(pair: Pair) -> None:
    def watch(stack: ExitStack, api: Api, count: int) -> list[socket.socket]:
        address = api.endpoint.host, api.endpoint.port
        sockets = [stack.enter_context(socket.create_connection(address, WAIT_S)) for _ in range(count)]
        for sock in sockets:
            sock.sendall(b"GET /v1/kv/key?index=999999 HTTP/1.1\r\nHost: localhost\r\n\r\n")
        return sockets

    setting = "limits.http_max_conns_per_client"
    with ExitStack() as watches:
        watch(watches, pair.old, CONNECTIONS_MAX - 10)
        wait_for(lambda: "" if setting in pair.run("migrate", "check") else "not reported", WAIT_S)

    Lictor(pair.new).write(StartMigration(Consul([pair.old]).for_agents()))
    wait_for(lambda: "" if pair.new.put("/v1/kv/key", b"").json() else "not forwarded", WAIT_S)
    with ExitStack() as watches:
        rejected, _, _ = select.select(watch(watches, pair.new, CONNECTIONS_MAX + 5), [], [], WAIT_S)
        assert setting.encode() in rejected[0].recv(4096)
        pair.wait_for_finding(setting)
        with pytest.raises(MigrationError, match=setting):
            Consul([pair.old]).api()


def test_a_snapshot_is_requested_again_if_consul_loses_its_own_connection(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    pair.old.put("/v1/kv/key", b"value")
    whole = pair.old.get("/v1/snapshot")
    truncated = whole._replace(body=whole.body[:200])
    reset = Rejected("failed to decode response: read: connection reset by peer", 500)
    monkeypatch.setattr(pair.old, "get", Mock(side_effect=[reset, truncated, whole]))
    assert take_snapshot(pair.old).entries["key"].value == b"value"
