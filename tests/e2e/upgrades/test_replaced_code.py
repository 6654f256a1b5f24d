"""``pip install -U`` replaces the code under running processes, which must still reload and stop."""

import json
import os
import re
import signal
import socket
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import psutil
import pytest

from cli.api.client import Api
from cli.compiled import PACKAGES, ROOT
from tests.hosts.cluster import wait_until
from tests.support.nodes import released
from tests.support.nodes.dev_agent import dev_agent
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S

pytestmark = pytest.mark.slow

RECORDING = """
import os, runpy, sys
class Recorder:
    def find_spec(name, *_):
        os.write(2, f"process {os.getpid()} imports {name}\\n".encode())
sys.meta_path.insert(0, Recorder)
runpy.run_module("cli", run_name="__main__", alter_sys=True)
"""
"""Lictor, which logs each module that it imports."""
APP = ("--", "sleep", "600")
REPLACED = "is the sidecar now"


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with dev_agent(tmp_path_factory.mktemp("agent")) as address:
        yield address


@contextmanager
def started(command: list[str], log: Path) -> Iterator[tuple[subprocess.Popen[bytes], Callable[..., None]]]:
    """Yield a process, and a function that waits until it has logged a text."""

    def wait_for(text: str, count: int = 1) -> None:
        wait_until(lambda: log.read_text().count(text) >= count or process.poll() is not None)
        assert log.read_text().count(text) >= count, log.read_text()[-3000:]

    with log.open("w") as output, subprocess.Popen(command, stdout=output, stderr=output, cwd=log.parent) as process:
        try:
            yield process, wait_for
        finally:
            if process.poll() is None:
                for child in psutil.Process(process.pid).children(recursive=True):
                    with suppress(psutil.NoSuchProcess):
                        child.kill()
                process.kill()


def test_the_last_release_reloads_into_this_one(agent: str, tmp_path: Path) -> None:
    code, log = tmp_path / "code", tmp_path / "log"
    code.symlink_to(released.released())
    arguments = "-m", "cli", "connect", "-http-addr", agent, "-register", "-name", "old", *APP
    with started(released.command(code, *arguments), log) as (process, wait_for):
        wait_for("is ready")
        code.unlink()
        code.symlink_to(ROOT)
        for reloads in (1, 2):
            process.send_signal(signal.SIGUSR2)
            wait_for(REPLACED, reloads)
        last = psutil.Process(int(re.findall(rf"Process (\d+) {REPLACED}", log.read_text())[-1]))
        process.terminate()
        assert process.wait(PATIENCE_S) == 128 + signal.SIGTERM
        wait_until(lambda: not last.is_running() or last.status() == psutil.STATUS_ZOMBIE)


def test_a_shared_proxy_of_the_last_release_reloads_into_this_one(tmp_path: Path) -> None:
    code = tmp_path / "code"
    code.symlink_to(released.released())
    upstream_port, web_port, db_port = free_ports(3)
    with dev_agent(tmp_path) as agent, socket.create_server(("127.0.0.1", 0)) as app:
        api = Api(agent)
        upstreams = [{"DestinationName": "db", "LocalBindPort": upstream_port}]
        web = {"Name": "web", "Connect": {"SidecarService": {"Port": web_port, "Proxy": {"Upstreams": upstreams}}}}
        db = {"Name": "db", "Port": app.getsockname()[1], "Connect": {"SidecarService": {"Port": db_port}}}
        for service in (web, db):
            api.put("/v1/agent/service/register", service)
        api.put("/v1/connect/intentions/exact", {"Action": "allow"}, {"source": "web", "destination": "db"})
        command = released.command(code, "-m", "cli", "connect", "-all", "-http-addr", agent)
        with started(command, tmp_path / "proxy.log") as (process, wait_for):
            wait_for("The shared proxy is ready")
            wait_until(lambda: reaches(upstream_port, app))
            code.unlink()
            code.symlink_to(ROOT)
            process.send_signal(signal.SIGUSR2)
            wait_for(REPLACED)
            wait_until(lambda: reaches(upstream_port, app))
            process.terminate()
            assert process.wait(2 * PATIENCE_S) == 0


def reaches(port: int, app: socket.socket) -> bool:
    """Whether bytes that are sent to an upstream's port arrive at an app's listener."""
    message = os.urandom(8)
    app.settimeout(2)
    with socket.create_connection(("127.0.0.1", port)) as client, suppress(TimeoutError, ConnectionError):
        client.sendall(message)
        while True:  # past the connections of probes and earlier attempts
            with app.accept()[0] as call:
                call.settimeout(2)
                if call.recv(len(message)) == message:
                    return True
    return False


def late_imports(directory: Path, arguments: list[str], ready: str, reload: tuple[int, str] | None) -> list[str]:
    """Return Lictor's modules that a process imports while it reloads, given a signal and its log line, and stops."""
    log = directory / "log"
    with started(released.command(ROOT, "-c", RECORDING, *arguments), log) as (process, wait_for):
        wait_for(ready)
        if reload is not None:
            process.send_signal(reload[0])
            wait_for(reload[1])
        process.terminate()
        process.wait(2 * PATIENCE_S)
    before, _, after = log.read_text().partition(ready)
    pattern = rf"process {process.pid} imports ((?:{'|'.join(PACKAGES)})\.\S+)"
    assert re.search(pattern, before)
    return re.findall(pattern, after)


@pytest.mark.parametrize(
    ("flags", "reloads"),
    [
        ("-register -proxy proxy.json -upstreams api", False),
        (f"-register -name two {' '.join(APP)}", True),
        ("-all", True),
    ],
)
def test_a_proxy_imports_nothing_to_reload_or_stop(agent: str, tmp_path: Path, flags: str, *, reloads: bool) -> None:
    (tmp_path / "proxy.json").write_text(json.dumps({"services": [{"name": "one", "port": free_ports(1)[0]}]}))
    arguments = ["connect", "-http-addr", agent, *flags.split()]
    assert late_imports(tmp_path, arguments, "is ready", (signal.SIGUSR2, REPLACED) if reloads else None) == []


def test_an_agent_imports_nothing_to_reload_or_stop(tmp_path: Path) -> None:
    ports = "ports {{ http = {} dns = {} server = {} grpc = {} }}".format(*free_ports(4))
    reload = signal.SIGHUP, "configuration reloaded"
    assert late_imports(tmp_path, ["agent", "-dev", "-hcl", ports], "ready: node=", reload) == []
