"""``lictor secure`` in a released cluster that began with ``encrypt``, under load, while leaders are killed."""

import asyncio
import http.client
import json
import shutil
import signal
import subprocess
import sys
import threading
import time
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from cli.api.client import Api
from cli.main import main
from cli.terminal.input.snapshot_files import read_snapshot
from node.backend.protocol.wire import LINK_HELLO, OPERATOR, OperatorRequest, encode
from node.backend.rpc.client import dial
from node.backend.rpc.join import authenticated_connection, join
from node.errors import NodeError
from node.host.files import write_private
from node.security.ca.key_ring import KeyRing
from node.security.join_port.secret import SharedSecret
from node.security.tls.contexts import ALPN_RPC, TlsFiles, client_context
from node.security.tls.join_tokens import create_token
from node.security.tls.shared_ca import install_shared_ca
from node.server.keys.resealing import count_by_key
from raftstate.model.rows.cluster_keys import DONE, SECURE_STEPS
from raftstate.state.machine import StateMachine
from tests.support.apps.threads import QuietHandler, serving_http
from tests.support.nodes.agent_process import AgentProcess
from tests.support.nodes.processes import Writer, running
from tests.support.nodes.released import command, released
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, eventually
from tests.support.trust.shared_secret import CURRENT, KEYS, holds

pytestmark = pytest.mark.slow

SERVERS, CLIENT = ("s1", "s2", "s3"), "c1"
SECRET, TOKEN = SharedSecret(KEYS[0]), str(uuid.uuid4())


class Hosts:
    """Agents with Consul configurations, each with its own directory."""

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.directory, self._stack = directory, stack
        names = ("http", "server", "serf_lan")
        self.ports = {node: dict(zip(names, free_ports(3), strict=True)) for node in (*SERVERS, CLIENT)}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}

    def api(self, node: str = CLIENT) -> Api:
        return Api(f"127.0.0.1:{self.ports[node]['http']}", wait_s=30.0, token=TOKEN)

    def flags(self, node: str = CLIENT) -> list[str]:
        return ["-http-addr", self.api(node).address, "-token", TOKEN]

    def run(self, name: str, arguments: list[str]) -> None:
        log = self._stack.enter_context((self.directory / f"{name}.log").open("ab"))
        self.processes[name] = self._stack.enter_context(running(arguments, stdout=log, stderr=log))

    def start(self, node: str, program: list[str], **settings: Any) -> None:
        config: dict[str, Any] = {
            "node_name": node,
            "data_dir": str(self.directory / node),
            "bind_addr": "127.0.0.1",
            "encrypt": KEYS[0],
            "ports": self.ports[node] | {"dns": -1},
            "retry_join": [f"127.0.0.1:{self.ports[server]['serf_lan']}" for server in SERVERS],
            "acl": {"enabled": True, "default_policy": "deny", "tokens": {"agent": TOKEN}},
        }
        if node in SERVERS:
            config |= {"server": True, "bootstrap_expect": len(SERVERS)}
            config["acl"]["tokens"]["initial_management"] = TOKEN
        (file := self.directory / f"{node}.json").write_text(json.dumps(config | settings))
        agent = AgentProcess(self.directory / f"{node}.log", "-config-file", str(file), program=program)
        self._stack.callback(agent.end, signal.SIGKILL)
        self.processes[node] = agent.process

    def restart(self, node: str, number: signal.Signals) -> None:
        """Stop a server, and start it with the current release."""
        self.stop(node, number)
        self.start(node, CURRENT)
        holds(lambda: self.api(node).get("/v1/kv/", {"keys": "", "consistent": ""}, allow_404=True))

    def stop(self, node: str, number: signal.Signals) -> None:
        self.processes[node].send_signal(number)
        self.processes[node].wait(PATIENCE_S)

    def leader(self) -> str:
        servers = self.api().get("/v1/operator/raft/configuration").json()["Servers"]
        return str(next(server["Node"] for server in servers if server["Leader"]))

    def step(self) -> str:
        return str(self.api("s1").get("/v1/snapshot/status").json()["SecureStep"])


class App(QuietHandler):
    def do_GET(self) -> None:
        self.answer(200, b"ok")


def call(port: int) -> bool:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)
    try:
        connection.request("GET", "/")
        return connection.getresponse().read() == b"ok"
    except OSError, http.client.HTTPException:
        return False
    finally:
        connection.close()


@contextmanager
def calling(port: int) -> Iterator[list[bool]]:
    """Call through the mesh until the end of the block, and collect the outcomes."""
    outcomes: list[bool] = []
    end = threading.Event()

    def run() -> None:
        while not end.wait(0.02):
            outcomes.append(call(port))

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    try:
        yield outcomes
    finally:
        end.set()
        thread.join()


def start_mesh(hosts: Hosts, program: list[str], app_port: int) -> int:
    """Run the sidecars of ``web`` and ``api``. Return the port at which ``web`` calls ``api``."""
    upstream, *ports = free_ports(3)
    for name, port in zip(("web", "api"), ports, strict=True):
        upstreams = [{"DestinationName": "api", "LocalBindPort": upstream}] if name == "web" else []
        sidecar = {"Port": port, "Proxy": {"Upstreams": upstreams}}
        service = {"Name": name, "Port": app_port, "Connect": {"SidecarService": sidecar}}
        hosts.api().put("/v1/agent/service/register", service)
        hosts.run(name, [*program, "connect", "proxy", "-sidecar-for", name, *hosts.flags()])
    hosts.api().put("/v1/connect/intentions/exact", {"Action": "allow"}, {"source": "web", "destination": "api"})
    holds(lambda: call(upstream))
    return upstream


def opened_by_encrypt(path: Path) -> tuple[int, int]:
    """Return how many of a snapshot's secrets the derived key opens, and how many there are."""
    chunks: list[bytes] = []
    read_snapshot(path, chunks.append)
    (machine := StateMachine()).restore(chunks)
    counts = asyncio.run(count_by_key(machine.store, KeyRing(SECRET.cluster_key)))
    return counts.total() - counts[""], counts.total()


async def admitted_by_encrypt(hosts: Hosts, server: str) -> set[str]:
    """Return the ways in which a server admits a host that has only ``encrypt``."""
    address, expires_at = ("127.0.0.1", hosts.ports[server]["server"]), int(time.time()) + 60

    async def hello(role: str, key: bytes, *, shared: bool) -> None:
        token = create_token(key, role, expires_at, shared=shared)
        if role != "datacenter":
            await join(address, token, f"new-{role}")
            return
        async with authenticated_connection(address, token, LINK_HELLO):
            pass

    async def with_derived_certificate() -> None:
        files = TlsFiles(hosts.directory / "derived")
        install_shared_ca(files.directory, SECRET.derive("node authority"), SECRET.cluster_key, "new", "dc1")
        context = client_context(files, "new", ALPN_RPC)
        context.load_verify_locations(hosts.directory / server / "tls" / "ca.pem")  # only the server may object
        connection = await dial(address, context, "dc1", timeout_s=PATIENCE_S)
        try:
            await connection.call(OPERATOR, encode(OperatorRequest("raft.status")), PATIENCE_S)
        finally:
            connection.close()

    attempts = {
        **{role: hello(role, SECRET.join_key, shared=True) for role in ("client", "server", "datacenter")},
        **{f"{role} token": hello(role, SECRET.cluster_key, shared=False) for role in ("server", "datacenter")},
        "certificate": with_derived_certificate(),
    }
    admitted = set()
    for name, attempt in attempts.items():
        with suppress(NodeError):
            await attempt
            admitted.add(name)
    transports = list(asyncio.get_running_loop()._transports.values())  # type: ignore[attr-defined]
    await eventually(lambda: all(item.get_extra_info("socket").fileno() < 0 for item in transports))  # TLS shutdown
    return admitted


def notes(hosts: Hosts) -> str:
    return " ".join(hosts.api("s1").get("/v1/mesh/status").json()["Notes"])


def test_a_released_cluster_is_secured_under_load(tmp_path: Path) -> None:
    old, recovery = command(released(), "-m", "cli"), tmp_path / "recovery.key"
    before, after = tmp_path / "before.snap", tmp_path / "after.snap"
    with ExitStack() as stack:
        hosts = Hosts(tmp_path, stack)
        for node in hosts.ports:
            hosts.start(node, old)
        holds(lambda: hosts.api().put("/v1/kv/key", b"before"))
        token = hosts.api().put("/v1/acl/token", {}).json()
        upstream = start_mesh(hosts, old, stack.enter_context(serving_http(App)))
        subprocess.run([*old, "snapshot", "save", *hosts.flags(), str(before)], check=True)
        assert opened_by_encrypt(before) == (4, 4)
        secure = ["secure", "-recovery-file", str(recovery), *hosts.flags("s1")]

        with calling(upstream) as calls, Writer(hosts.api(), "load") as writer:
            for node in SERVERS:  # the client agent and the sidecars stay at the previous release
                hosts.restart(node, signal.SIGTERM)
            assert main([*secure, "-dry-run"]) == 0
            assert "lictor secure" in notes(hosts)
            assert len(asyncio.run(admitted_by_encrypt(hosts, "s2"))) == 6
            assert (hosts.step(), recovery.exists()) == ("", False)

            hosts.run("secure", [sys.executable, "-P", "-m", "cli", *secure])
            for step in SECURE_STEPS[:-1]:
                holds(lambda: hosts.step() == step)  # noqa: B023
                hosts.restart(hosts.leader(), signal.SIGKILL)
            assert hosts.processes["secure"].wait(2 * PATIENCE_S) == 0, (tmp_path / "secure.log").read_text()
            count = len(calls)
            holds(lambda: len(calls) > count + 50)
        assert (calls.count(False), writer.failures, writer.lost(hosts.api())) == (0, [], [])
        assert token["AccessorID"] in (tmp_path / "secure.log").read_text()
        assert main(secure) == 0
        assert "lictor secure" not in notes(hosts)

        def check_secured() -> None:
            for server in SERVERS:
                assert asyncio.run(admitted_by_encrypt(hosts, server)) == {"client"}
            assert main(["snapshot", "save", *hosts.flags(), str(after)]) == 0
            assert opened_by_encrypt(after) == (0, 5)
            assert hosts.api().get(f"/v1/acl/token/{token['AccessorID']}").json()["SecretID"] == token["SecretID"]

        check_secured()
        hosts.api().put("/v1/kv/key", b"after")
        assert main(["snapshot", "restore", *hosts.flags(), str(before)]) == 0
        assert hosts.api().get("/v1/kv/key", {"raw": "", "consistent": ""}).body == b"before"
        holds(lambda: hosts.api("s1").get("/v1/operator/keys").json()["SecureStep"] == DONE)
        check_secured()
        holds(lambda: call(upstream))

        hosts.stop("s3", signal.SIGKILL)
        shutil.rmtree(tmp_path / "s3")
        hosts.start("s3", CURRENT)
        holds(lambda: "`encrypt` admits no servers" in (tmp_path / "s3.log").read_text())
        assert not TlsFiles(tmp_path / "s3" / "tls").cluster_key.exists(), "it has not derived the keys again"
        hosts.stop("s3", signal.SIGKILL)
        join_token = hosts.api("s1").put("/v1/operator/join-token", {"Role": "server", "Name": "s3"}).json()["Token"]
        write_private(tmp_path / "join.token", join_token.encode())
        hosts.start("s3", CURRENT, bootstrap_expect=0, join_token_file=str(tmp_path / "join.token"))
        holds(lambda: hosts.api("s3").get("/v1/kv/key", {"raw": "", "stale": ""}).body == b"before")
