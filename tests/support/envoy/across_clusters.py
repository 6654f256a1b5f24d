"""Envoy sidecars in linked clusters."""

import asyncio
import sys
from contextlib import suppress

from node.processes.sidecar.ready_line import READY
from tests.support.nodes.federation import Datacenter
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S
from tests.support.sidecars.agentless import App, naming
from tests.support.sidecars.linked_mesh import Connection, Workload


class EnvoyWorkload(Workload):
    """An instance with Envoy as its sidecar."""

    async def run(self, **upstreams: dict[str, object]) -> EnvoyWorkload:
        """``upstreams``: the fields of each, by a name for `connect`."""
        datacenter, instance = self.datacenter, f"{self.service}-1"
        self.app = await App(naming(f"{self.service}@{datacenter.name}")).start()
        self._stack.push_async_callback(self.app.stop)
        public, *ports = free_ports(len(upstreams) + 1)
        self.ports = dict(zip(upstreams, ports, strict=True))
        rows = [{**fields, "LocalBindPort": self.ports[name]} for name, fields in upstreams.items()]
        sidecar = {"SidecarService": {"Port": public, "Proxy": {"Upstreams": rows}}}
        body = {"Name": self.service, "ID": instance, "Port": self.app.port, "Connect": sidecar}
        await datacenter.put("/v1/agent/service/register", body)
        command = ("-m", "cli", "connect", "envoy", "-sidecar-for", instance, "-drain", "0s", "-http-addr")
        process = await asyncio.create_subprocess_exec(
            sys.executable, *command, datacenter.config.node("server-1").http_endpoint, "--", "--concurrency", "1",
            stdout=asyncio.subprocess.PIPE,
        )  # fmt: skip
        self._stack.push_async_callback(_stop, process)
        assert process.stdout is not None
        await asyncio.wait_for(process.stdout.readuntil(READY.encode()), PATIENCE_S)
        return self

    async def connect(self, upstream: str) -> Connection:
        connection = Connection(*await asyncio.open_connection("127.0.0.1", self.ports[upstream]))
        self._stack.callback(connection.writer.close)
        return connection

    async def call(self, upstream: str) -> str:
        with suppress(ConnectionError):
            return await super().call(upstream)
        return ""


async def _stop(process: asyncio.subprocess.Process) -> None:
    process.terminate()
    await process.communicate()


async def live(caller: Workload, upstream: str, reply: str) -> Connection:
    await caller.until_reply(upstream, reply)
    connection = await caller.connect(upstream)
    assert await connection.ask() == reply
    return connection


async def set_sources(datacenter: Datacenter, *sources: dict[str, str]) -> None:
    await datacenter.put("/v1/config", {"Kind": "service-intentions", "Name": "api", "Sources": sources})
