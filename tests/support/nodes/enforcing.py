"""Datacenters in this process with real sidecars, and commands that run against them."""

import asyncio
import io
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any

import pytest

from cli.api.client import Api
from cli.main import main
from node.agent.agent import LocalAgent
from node.processes.sidecar.plan import SidecarPlan
from node.processes.sidecar.run import Runner
from tests.support.nodes.federation import Datacenter, Federation, federation
from tests.support.promises import PATIENCE_S, eventually
from tests.support.sidecars.reserved_plan import with_reserved_ports

APP_PORT = 9
"""Nothing listens there. These tests make no calls."""


class Site:
    """The datacenters. Sidecars run on ``client-1`` of ``dc1`` unless a test says otherwise."""

    def __init__(self, datacenters: Federation, stack: AsyncExitStack) -> None:
        self.datacenters = datacenters
        self.dc1: Datacenter = datacenters["dc1"]
        self._stack = stack
        self.sidecars: dict[str, tuple[Runner, asyncio.Task[int]]] = {}

    def agent(self, node: str = "client-1", datacenter: str = "dc1") -> LocalAgent:
        services = self.datacenters[datacenter].nodes[node]._services
        assert services is not None
        return services.agent

    async def register(self, instance: str, node: str = "client-1", datacenter: str = "dc1", **fields: Any) -> None:
        """Register ``SERVICE-NUMBER``."""
        body = {"Name": instance.rpartition("-")[0], "ID": instance, "Port": APP_PORT, **fields}
        await self.datacenters[datacenter].put("/v1/agent/service/register", body, node=node)

    async def start(
        self, instance: str, node: str = "client-1", datacenter: str = "dc1", kind: str = "", **fields: Any
    ) -> Runner:
        """Register ``SERVICE-NUMBER``, and run its sidecar or, with ``kind``, run it as a gateway."""
        await self.register(instance, node, datacenter, Kind=kind)
        name = instance.rpartition("-")[0]
        port = 0 if kind else APP_PORT
        plan = SidecarPlan(name, instance, port, drain_s=0, preserved_fields={}, gateway=kind, **fields)
        own = self.datacenters[datacenter]
        runner = Runner(with_reserved_ports(plan), Api(own.config.node(node).http_endpoint, token=own.token))
        self.sidecars[instance] = runner, asyncio.ensure_future(runner.run())
        self._stack.push_async_callback(self.stop, instance)
        await asyncio.wait_for(runner.ready.wait(), PATIENCE_S)
        await eventually(lambda: own.get(f"/v1/health/connect/{name}"))
        return runner

    async def stop(self, instance: str) -> None:
        """Stop a proxy. It stays registered."""
        if instance in self.sidecars:
            runner, task = self.sidecars.pop(instance)
            runner.stopping.set()
            await task

    def mute(self, instance: str, *, is_muted: bool = True) -> None:
        """Make a sidecar send no acknowledgements, as if it were paused."""
        stream: Any = self.sidecars[instance][0].stream
        if is_muted:
            stream._send_ack = lambda: asyncio.sleep(0)
        else:
            del stream._send_ack
            stream._send_fresh_ack()

    async def lictor(self, *words: str, token: str | None = None) -> tuple[int, str]:
        """Run a command on the first server of ``dc1``. Return its exit code and output."""
        secret = self.dc1.token if token is None else token
        flags = ["-http-addr", self.dc1.config.node("server-1").http_endpoint, *(["-token", secret] * bool(secret))]
        with redirect_stdout(io.StringIO()) as output, redirect_stderr(output):
            code = await asyncio.to_thread(main, [*words, *flags])
        return code, output.getvalue()

    async def enforced(self, *words: str, on: str = "1 proxy") -> None:
        """Run a command that must be confirmed."""
        code, output = await self.lictor(*words, f"-confirm-within={PATIENCE_S:g}s")
        assert (code, output.splitlines()[-1]) == (0, f"Enforced on {on}"), output

    async def behind(self, *words: str, token: str | None = None) -> str:
        """Run a command that must exit with 7, and return its output."""
        code, output = await self.lictor(*words, "-confirm-within=100ms", token=token)
        assert code == 7, output
        assert "Enforced on" not in output
        return output

    async def silent(self, *words: str) -> None:
        """Run a command that must succeed without a word about proxies."""
        code, output = await self.lictor(*words)
        assert code == 0, output
        assert not any(word in output for word in ("nforced", "onfirm")), output


@asynccontextmanager
async def site(directory: Path, *, datacenters: int = 1, clients: int = 1, **options: Any) -> AsyncIterator[Site]:
    """Run the datacenters. ``options`` are those of `federation`."""
    async with AsyncExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setattr("node.processes.sidecar.status_lines.print_status", lambda _: None)
        running = federation(directory, datacenters=datacenters, clients=clients, **options)
        yield Site(await stack.enter_async_context(running), stack)
