"""A sidecar is replaced and restarted under load: no call is rejected, and open connections survive."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path

import pytest

from cli.api.client import Api
from tests.support.nodes.dev_agent import LICTOR, dev_agent
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S, eventually
from tests.support.sidecars.agentless import App, echo
from tests.support.system.managed import Calls, Managed, runs

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def agent(tmp_path_factory: pytest.TempPathFactory) -> Iterator[str]:
    with dev_agent(tmp_path_factory.mktemp("agent")) as address:
        yield address


class Pair:
    """The service ``api`` with its app, and ``web``, which calls it; both sidecars are managed services."""

    def __init__(self, agent: str, directory: Path, app: App) -> None:
        self.agent, self.app = agent, app
        api, web, self.upstream = free_ports(3)
        patient = {"connect_timeout_ms": 1000 * PATIENCE_S}  # a start takes long on a busy machine
        upstream = {"DestinationName": "api", "LocalBindPort": self.upstream, "Config": patient}
        self.definitions = {
            "api": {"Name": "api", "Port": app.port, "Connect": {"SidecarService": {"Port": api}}},
            "web": {"Name": "web", "Connect": {"SidecarService": {"Port": web, "Proxy": {"Upstreams": [upstream]}}}},
        }
        self.sidecars = {
            name: Managed(directory, name, [*LICTOR, "connect", "-http-addr", agent, "-sidecar-for", name])
            for name in self.definitions
        }
        self.calls = Calls(self.upstream)

    async def start(self) -> None:
        api = Api(self.agent)
        for definition in self.definitions.values():
            await asyncio.to_thread(api.put, "/v1/agent/service/register", definition)
        entry = {"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "web", "Action": "allow"}]}
        await asyncio.to_thread(api.put, "/v1/config", entry)
        await asyncio.gather(*(sidecar.start() for sidecar in self.sidecars.values()))
        async with asyncio.timeout(PATIENCE_S):
            while True:
                try:
                    await self.calls.once()
                    return
                except OSError, EOFError:
                    await asyncio.sleep(0.1)


@asynccontextmanager
async def pair(agent: str, directory: Path) -> AsyncIterator[Pair]:
    app = await App(echo).start()
    made = Pair(agent, directory, app)
    try:
        await made.start()
        yield made
    finally:
        await made.calls.end()
        made.calls.let_go()
        await asyncio.gather(*(asyncio.to_thread(one.stop) for one in made.sidecars.values()))
        await app.stop()
        for one in made.sidecars.values():
            print(f"--- {one.log.name}\n{one.log.read_text()[-4000:]}")


async def test_a_reload_rejects_and_closes_no_call(agent: str, tmp_path: Path) -> None:
    async with pair(agent, tmp_path) as mesh:
        await mesh.calls.hold()
        mesh.calls.begin()
        for sidecar in mesh.sidecars.values():
            await sidecar.reload()
            assert await mesh.calls.held_live()
            old, new = sidecar.mains
            assert old != new
            assert runs(old), "it has a connection"
        before = mesh.calls.made
        await eventually(lambda: mesh.calls.made > before + 5)
        assert await mesh.calls.held_live()
        mesh.calls.let_go()
        for sidecar in mesh.sidecars.values():
            await eventually(lambda pid=sidecar.mains[0]: not runs(pid))  # type: ignore[misc]
        assert mesh.calls.lost == []
        statuses = await asyncio.to_thread(Api(agent).agent.checks().fetch)
        assert {one["Status"] for one in statuses.values()} == {"passing"}


async def test_calls_wait_while_a_sidecar_is_restarted(agent: str, tmp_path: Path) -> None:
    async with pair(agent, tmp_path) as mesh:
        mesh.calls.begin()
        for sidecar in mesh.sidecars.values():
            await sidecar.restart()
        before = mesh.calls.made
        await eventually(lambda: mesh.calls.made > before + 5)
        assert mesh.calls.lost == []


async def test_a_replaced_process_still_closes_denied_calls(agent: str, tmp_path: Path) -> None:
    async with pair(agent, tmp_path) as mesh:
        await mesh.calls.hold()
        await mesh.sidecars["api"].reload()
        assert await mesh.calls.held_live()
        entry = {"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "web", "Action": "deny"}]}
        await asyncio.to_thread(Api(agent).put, "/v1/config", entry)
        await mesh.calls.until_cut()


async def test_an_app_keeps_running_while_its_sidecar_is_replaced(agent: str, tmp_path: Path) -> None:
    """``lictor connect -- CMD`` without a service manager, as in a container: its process stays."""
    program = (
        "import os, signal, sys, time; print('app', os.getpid(), flush=True);"
        "signal.signal(signal.SIGTERM, lambda *_: sys.exit(7)); time.sleep(600)"
    )
    (tmp_path / "proxy.json").write_text(json.dumps({"services": [{"name": "job", "port": 0}]}))
    log = tmp_path / "job.log"
    command = [*LICTOR, "connect", "-http-addr", agent, "-proxy", "proxy.json", "-register"]
    command += ["-upstreams", "api", "--", sys.executable, "-c", program]
    environment = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
    with log.open("wb") as output:
        process = subprocess.Popen(  # noqa: ASYNC220 - it takes milliseconds
            command, stdout=output, stderr=output, cwd=tmp_path, env=environment
        )
    try:
        await eventually(lambda: "\napp " in log.read_text(), 2 * PATIENCE_S)
        for times in (1, 2):
            process.send_signal(signal.SIGUSR2)
            await eventually(lambda times=times: log.read_text().count("is the sidecar now") == times, 2 * PATIENCE_S)  # type: ignore[misc]
            assert process.poll() is None
        registered = await asyncio.to_thread(Api(agent).agent.services().fetch)
        assert "job-sidecar-proxy" in registered
        process.terminate()
        assert await asyncio.to_thread(process.wait, 30) == 7, log.read_text()
        assert log.read_text().count("\napp ") == 1
        registered = await asyncio.to_thread(Api(agent).agent.services().fetch)
        assert "job" not in registered
    finally:
        if process.poll() is None:
            process.kill()
            await asyncio.to_thread(process.wait)
        print(log.read_text())


@pytest.mark.parametrize("proxy", ["gateway edge", "connect -service-id job"])
async def test_stopping_a_proxy_cancels_a_reload_that_waits_for_the_agent(proxy: str, tmp_path: Path) -> None:
    """The new process would otherwise keep the ports, so that the next start fails."""
    log, (admin,) = tmp_path / "proxy.log", free_ports(1)
    environment = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
    with ExitStack() as cleanup:
        with dev_agent(tmp_path) as address, log.open("wb") as output:
            await asyncio.to_thread(Api(address).put, "/v1/agent/service/register", {"Name": "job"})
            command = [*LICTOR, *proxy.split(), "-http-addr", address, "-admin-port", str(admin)]
            process = subprocess.Popen(  # noqa: ASYNC220 - it takes milliseconds
                command, stdout=output, stderr=output, env=environment, start_new_session=True
            )
            cleanup.callback(kill_group, process.pid)
            await eventually(lambda: "is ready" in log.read_text(), 2 * PATIENCE_S)
        process.send_signal(signal.SIGUSR2)
        await eventually(lambda: "Waiting for it" in log.read_text(), 2 * PATIENCE_S)
        process.terminate()
        await asyncio.to_thread(process.wait, 2 * PATIENCE_S)
        await eventually(lambda: not is_listening(admin))


def kill_group(pid: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)


def is_listening(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return True
    return False
