"""A real multi-process cluster for end-to-end tests, driven only by the ``lictor`` command."""

import json
import os
import shutil
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from cli.api.client import Api
from cli.commands.demo.stage import DemoRunner
from cli.errors import Rejected, UserFacingError
from cli.local.cluster.layout import Layout
from cli.local.cluster.ports import free_ports
from cli.local.cluster.processes import PAUSED
from cli.local.cluster.status import NodeStatus
from cli.local.cluster.supervisor import Supervisor
from tests.support.nodes.teardown import ask_to_stop
from tests.support.ports import cluster_offset
from tests.support.promises import PATIENCE_S, wait_until

ROOT = Path(__file__).resolve().parents[3]
CLIENTS = 2


def need(*programs: str) -> None:
    """Skip the test if a program is missing. Mark such a test ``external``."""
    if missing := [name for name in programs if shutil.which(name) is None]:
        pytest.skip(f"needs {', '.join(missing)}")


class Mesh(DemoRunner):
    """The demo's runner with a cluster, and the helpers of its tests."""

    ready_timeout_s = PATIENCE_S
    servers = 3

    @property
    def layout(self) -> Layout:
        return Layout(self.directory / "cluster")

    @property
    def supervisor(self) -> Supervisor:
        return Supervisor(self.layout)

    def up(self) -> None:
        """Start the cluster."""
        self.cluster_up = True
        self.cluster("up", "-servers", str(self.servers), "-clients", str(CLIENTS), "-port-offset", str(self.offset))

    def cluster(self, verb: str, *arguments: str) -> str:
        """Run a ``lictor cluster`` command."""
        return self.lictor("cluster", verb, *arguments, "-dir", str(self.layout.directory)).stdout

    def api(self, host: int = 0, wait_s: float = 10.0) -> Api:
        """Return a client of a host's agent."""
        return Api(self.hosts[host], wait_s=wait_s)

    def status(self) -> dict[str, NodeStatus]:
        """Return each node's own status report."""
        return {one.name: one for one in self.supervisor.status()}

    def revive(self) -> None:
        """Make sure that all nodes are running, since a failed test may have left some dead or paused."""
        supervisor = self.supervisor
        for name in supervisor.names:
            if supervisor.state(name) == PAUSED:
                supervisor.resume(name)
        if started := supervisor.start(supervisor.names):
            supervisor.wait_ready(started, print)

    def wait_leader(self, other_than: str = "") -> str:
        """Wait for a leader."""
        leader = wait_until(lambda: (name := self.supervisor.leader()) != other_than and name)
        assert leader, "no leader was elected"
        return leader

    def wait_caught_up(self) -> None:
        """Wait until every server has caught up with the highest applied index."""

        def level() -> bool:
            applied = [one.applied for one in self.status().values() if one.role == "server"]
            return min(applied) == max(applied) > 0

        wait_until(level, explain=self.status)

    def environment(self, more: Mapping[str, str] | None = None) -> dict[str, str]:
        """Return the environment for running ``lictor`` on host A."""
        inherited = super().environment(more)
        path = f"{Path(sys.executable).parent}:{inherited.get('PATH', '')}"
        return {"LICTOR_HTTP_ADDR": self.hosts[0], **inherited, "PATH": path}

    def home(self, name: str, services: Sequence[Mapping[str, Any]] = ()) -> Path:
        """Create a working directory with a ``proxy.json``."""
        home = self.directory / name
        home.mkdir(exist_ok=True)
        if services:
            (home / "proxy.json").write_text(json.dumps({"services": list(services)}))
        return home

    def stand(
        self,
        name: str,
        instance: str,
        *,
        port: int = 0,
        upstreams: str = "",
        host: int = 0,
        command: Sequence[str] = (),
        **more: Any,
    ) -> None:
        """Register a service and start its sidecar with one command."""
        self.home(instance, [{"name": name, "port": port, **more}])
        arguments = ["-proxy", "./proxy.json", "-register", "-name", name, "-service-id", instance]
        if upstreams:
            arguments += ["-upstreams", upstreams]
        if command:
            arguments += ["--", *command]
        self.sidecar(instance, host, arguments, {})

    def upstream(self, instance: str, name: str = "BACKEND", host: int = 0) -> str:
        """Return ``localhost:port`` of a sidecar's upstream."""
        printed = self.lictor("connect", "env", "-service-id", instance, host=host).stdout
        variables = dict(line.removeprefix("export ").split("=", 1) for line in printed.splitlines())
        return variables[f"{name}_ADDR"]

    def end_background(self, name: str) -> None:
        """Stop one of the processes that the test started."""
        for one in [one for one in self.backgrounds if one.name == name]:
            one.stop()
            self.backgrounds.remove(one)

    def end_backgrounds(self) -> None:
        """Stop all processes that the test started, at the same time."""
        for one in self.backgrounds:
            ask_to_stop(one.process)
        while self.backgrounds:
            self.backgrounds.pop().stop()

    def clean_up(self) -> None:
        try:
            self.end_backgrounds()
        finally:
            super().clean_up()


@contextmanager
def mesh(directory: Path, servers: int = 3) -> Iterator[Mesh]:
    """Run a cluster on its own ports, and always stop its processes by pid when the test ends."""
    stage = Mesh(directory, cluster_offset(servers, CLIENTS))
    stage.servers = servers
    try:
        stage.up()
        yield stage
    except BaseException:
        for name in stage.supervisor.names if stage.layout.config.exists() else ():
            print(f"--- the end of {name}'s log\n{stage.supervisor.log_tail(name, 40)}")
        for one in stage.backgrounds:
            print(f"--- {one.name} said\n{one.text()[-3000:]}")
        raise
    finally:
        stage.clean_up()


@contextmanager
def cleaned(lictor: Mesh) -> Iterator[Mesh]:
    """Yield a mesh, and afterwards remove whatever the test wrote, even if it failed."""
    yield lictor
    lictor.end_backgrounds()
    lictor.revive()
    for host in (0, 1):
        for instance in lictor.api(host).get("/v1/agent/services").json():
            try:
                lictor.api(host).put(f"/v1/agent/service/deregister/{instance}")
            except Rejected as error:
                if error.status != 404:  # a sidecar that was ended takes itself out too
                    raise
    for row in lictor.api().get("/v1/connect/intentions").json():
        lictor.api().write("DELETE", f"/v1/connect/intentions/{row['ID']}")
    for row in lictor.api().get("/v1/connect/revocations").json():
        params = {name.lower(): row[name] for name in ("Kind", "Value", "Service") if row.get(name)}
        lictor.api().write("DELETE", "/v1/connect/revocations", params=params)
    for kind in (
        "service-router",
        "service-splitter",
        "service-resolver",
        "service-defaults",
    ):  # each rests on the next
        for row in lictor.api().get(f"/v1/config/{kind}").json():
            lictor.api().write("DELETE", f"/v1/config/{kind}/{row['Name']}")


class Writer:
    """Writes continuously through one agent in a thread, and records the acknowledged writes."""

    def __init__(self, api: Api, name: str) -> None:
        self.api = api
        self.name = name
        self.services: list[str] = []
        self.intentions: list[tuple[str, str]] = []
        self.failures: list[str] = []
        self._end = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Writer:
        self._thread.start()
        return self

    def __exit__(self, *error: object) -> None:
        self._end.set()
        self._thread.join(30)
        assert not self._thread.is_alive()

    def _run(self) -> None:
        number = 0
        while not self._end.is_set():
            number += 1
            service = f"{self.name}-{number}"
            row = {"Node": f"{service}-node", "Address": "127.0.0.1", "Service": {"Service": service, "Port": 9}}
            try:
                self.api.put("/v1/catalog/register", row)
                self.services.append(service)
                pair = {"source": service, "destination": "anything"}
                self.api.put("/v1/connect/intentions/exact", {"Action": "allow"}, pair)
                self.intentions.append((service, "anything"))
            except UserFacingError as error:
                self.failures.append(str(error))
            time.sleep(0.02)

    def lost(self, api: Api) -> list[str]:
        """Return the acknowledged writes that are missing."""
        services = api.get("/v1/catalog/services", {"consistent": ""}).json()
        rows = api.get("/v1/connect/intentions", {"consistent": ""}).json()
        pairs = {(row["SourceName"], row["DestinationName"]) for row in rows}
        return [s for s in self.services if s not in services] + [str(p) for p in self.intentions if p not in pairs]


@contextmanager
def running(command: Sequence[str], **more: Any) -> Iterator[subprocess.Popen[bytes]]:
    """Run a program; its whole process group is killed at the end."""
    quiet = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
    process = subprocess.Popen(command, start_new_session=True, **{**quiet, **more})
    try:
        yield process
    finally:
        try:
            os.killpg(process.pid, signal.SIGKILL)
        except ProcessLookupError:
            pass
        process.wait()


def a_free_port() -> int:
    """Return a port that was free a moment ago."""
    return free_ports(24000, 1)[0]


def is_running(pid: str) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().split()[2] != "Z"
    except FileNotFoundError, ProcessLookupError:
        return False
