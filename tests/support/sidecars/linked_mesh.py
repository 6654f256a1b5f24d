"""Sidecars and apps in the linked clusters of `tests.support.nodes.federation`, all in this process."""

import asyncio
from contextlib import AsyncExitStack, suppress
from typing import Any

from cli.api.client import Api
from node.processes.sidecar.plan import SidecarPlan
from node.processes.sidecar.run import Runner
from node.processes.sidecar.upstreams import parse_upstreams
from proxy.config.configuration import Configuration
from tests.support.nodes.federation import Datacenter
from tests.support.nodes.small_mesh import poll
from tests.support.promises import PATIENCE_S
from tests.support.sidecars.agentless import App, Handler, naming
from tests.support.sidecars.reserved_plan import with_reserved_ports


class Connection:
    """A connection to an upstream whose app replies to each line."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self.writer = reader, writer

    async def ask(self) -> str:
        """Return the app's reply; empty if the connection was closed."""
        with suppress(ConnectionError):
            self.writer.write(b"\n")
            return (await asyncio.wait_for(self._reader.readline(), PATIENCE_S)).decode().strip()
        return ""

    async def closed(self) -> None:
        """Wait until the connection is closed."""
        with suppress(ConnectionError):
            assert await asyncio.wait_for(self._reader.read(), PATIENCE_S) == b""


class Workload:
    """An instance with its sidecar. By default, its app replies to each line with ``SERVICE@DATACENTER``."""

    def __init__(self, stack: AsyncExitStack, datacenter: Datacenter, service: str, node: str = "server-1") -> None:
        self._stack, self.datacenter, self.service, self._node = stack, datacenter, service, node
        self.app: App
        self.runner: Runner
        self._task: asyncio.Task[int] | None = None

    async def start(self, upstreams: str = "", *, handler: Handler | None = None, **plan: Any) -> Workload:
        """Register ``SERVICE-1``, and start its app and its sidecar. ``plan``: fields of `SidecarPlan`."""
        service, datacenter = self.service, self.datacenter
        self.app = await App(handler or naming(f"{service}@{datacenter.name}")).start()
        self._stack.push_async_callback(self.app.stop)
        port = 0 if plan.get("gateway") else self.app.port
        body = {"Name": service, "ID": f"{service}-1", "Port": port, "Kind": plan.get("gateway", "")}
        await datacenter.put("/v1/agent/service/register", body, node=self._node)
        specs = parse_upstreams(upstreams)
        settings = SidecarPlan(service, f"{service}-1", port, upstreams=specs, drain_s=0, preserved_fields={}, **plan)
        address = datacenter.config.node(self._node).http_endpoint
        self.runner = Runner(with_reserved_ports(settings), Api(f"http://{address}", token=datacenter.token))
        self._task = asyncio.ensure_future(self.runner.run())
        self._stack.push_async_callback(self.stop)
        await asyncio.wait_for(self.runner.ready.wait(), PATIENCE_S)
        return self

    @property
    def config(self) -> Configuration:
        """The sidecar's configuration."""
        return self.runner.sidecar.config

    async def stop(self) -> None:
        """Stop the sidecar."""
        if (task := self._task) is not None:
            self._task = None
            self.runner.stopping.set()
            await task

    async def connect(self, upstream: str) -> Connection:
        """Open a connection to an upstream. It is closed when the test ends."""
        connection = Connection(*await asyncio.open_connection("127.0.0.1", self.runner.ports.upstreams[upstream]))
        self._stack.callback(connection.writer.close)
        return connection

    async def call(self, upstream: str) -> str:
        """Return the reply on a new connection; empty if the call fails."""
        connection = await self.connect(upstream)
        try:
            return await connection.ask()
        finally:
            connection.writer.close()

    async def until_reply(self, upstream: str, expected: str) -> None:
        """Call an upstream until it gives this reply."""
        await poll(lambda: self.call(upstream), lambda reply: reply == expected)


async def allow(datacenter: Datacenter, source: str, destination: str, **fields: Any) -> None:
    """Write an intention with one source."""
    sources = [{"Name": source, "Action": "allow", **fields}]
    await datacenter.put("/v1/config", {"Kind": "service-intentions", "Name": destination, "Sources": sources})
