"""A gateway under a service manager: the result of ``ExecReload``, and its ports in a crash loop."""

import asyncio
import errno
import os
import signal
import socket
import subprocess
import sys
import uuid
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from cli.api.client import Api
from tests.support.nodes.dev_agent import LICTOR, dev_agent
from tests.support.ports import free_ports
from tests.support.promises import eventually
from tests.support.system.managed import Managed

pytestmark = pytest.mark.slow


class Unit:
    """A gateway that fails to start while its token file is missing."""

    def __init__(self, home: Path, agent: str) -> None:
        (self.port,) = free_ports(1)
        self.token = home / "token"
        self.token.write_text(str(uuid.uuid4()))
        self.environment = {**os.environ, "INVOCATION_ID": uuid.uuid4().hex}
        flags = ("-http-addr", agent, "-token-file", str(self.token))
        self.service = Managed(home, "edge", (*LICTOR, "gateway", "edge", *flags))

    async def reload(self, pid: int) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, "-m", "cli.sidecar.reload", str(pid)]
        return await asyncio.to_thread(
            lambda: subprocess.run(command, env=self.environment, capture_output=True, text=True, check=False)
        )

    def accepts(self) -> bool:
        with socket.socket() as client:
            client.settimeout(1)
            return client.connect_ex(("127.0.0.1", self.port)) != errno.ECONNREFUSED


@pytest.fixture
async def unit(tmp_path: Path) -> AsyncIterator[Unit]:
    with dev_agent(tmp_path) as agent:
        made = Unit(tmp_path, agent)
        listeners = [{"Name": "http", "Port": made.port, "Protocol": "http"}]
        Api(agent).put("/v1/config", {"Kind": "api-gateway", "Name": "edge", "Listeners": listeners})
        try:
            await made.service.start(made.environment)
            yield made
        finally:
            made.service.stop()


async def test_a_reload_waits_for_the_new_process_and_fails_with_it(unit: Unit) -> None:
    (first,) = unit.service.mains
    done = await unit.reload(first)
    assert done.returncode == 0, done.stderr
    second = await unit.service.next_main(first)

    unit.token.unlink()
    done = await unit.reload(second)
    assert done.returncode == 1
    assert f"reload failed, and process {second} keeps serving: the new process exited" in done.stderr
    assert unit.accepts()

    older = await asyncio.create_subprocess_exec("sleep", "60")
    done = await unit.reload(older.pid)
    older.terminate()
    assert (done.returncode, await older.wait()) == (1, -signal.SIGTERM), "SIGUSR2 would have ended it"


async def test_ports_close_while_every_start_fails(unit: Unit) -> None:
    (first,) = unit.service.mains
    hidden = unit.token.rename(unit.token.with_name("hidden"))
    os.kill(first, signal.SIGKILL)
    await eventually(lambda: not unit.accepts())
    hidden.rename(unit.token)
    await unit.service.next_main(first)
    assert unit.accepts()
