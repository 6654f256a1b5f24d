"""A TCP service behind Envoy, and its caller behind a built-in sidecar."""

import asyncio
import json
import ssl
import uuid
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing
from dataclasses import dataclass
from pathlib import Path
from subprocess import Popen
from typing import Any

from cli.commands.connect.envoy import find_binary
from node.processes.sidecar.upstreams import UpstreamSpec
from tests.support.envoy.sidecars import (
    GREETING,
    TIMEOUT_S,
    Line,
    call,
    client_tls,
    echo,
    first_words,
    need_envoy,
)
from tests.support.nodes.dev_agent import LICTOR, running
from tests.support.nodes.enforcing import Site, site
from tests.support.ports import free_ports
from tests.support.promises import eventually

DENY = ("intentions", "create", "-replace", "-deny", "web", "db")
SHORT_DRAIN = ("--drain-time-s", "1", "--config-yaml", "node: {metadata: {lictor.short_drain: true}}")


@dataclass
class Pair:
    """A built-in sidecar of web, whose upstream is db."""

    mesh: Site
    directory: Path
    stack: ExitStack
    upstream: str
    public_port: int

    def run(self, *command: str) -> Popen[bytes]:
        return self.stack.enter_context(running(*command, log=self.directory / f"{uuid.uuid4()}.envoy"))

    def has_logged(self, text: str) -> bool:
        return any(text in log.read_text() for log in self.directory.glob("*.envoy"))

    def connect_envoy(self, *arguments: str) -> None:
        address = self.mesh.dc1.config.node("server-1").http_endpoint
        self.run(*LICTOR, "connect", "envoy", "-sidecar-for=db-1", f"-http-addr={address}", "--", *arguments)

    async def start_by_hand(self, *arguments: str, without: str = "", **source: Any) -> Popen[bytes]:
        """Run Envoy from a printed bootstrap. ``without`` is a key to remove from its metadata."""
        _, text = await self.mesh.lictor("connect", "envoy", "-sidecar-for=db-1", "-bootstrap")
        config = json.loads(text)
        config["admin"]["address"]["socket_address"]["port_value"] = 0
        config["node"]["metadata"].pop(without, None)
        for name in ("cds_config", "lds_config"):
            config["dynamic_resources"][name] |= source
        (file := self.directory / "bootstrap.json").write_text(json.dumps(config))
        return self.run(find_binary(""), "-c", str(file), "--concurrency", "1", *arguments)

    async def open_call(self) -> Line:
        await eventually(lambda: asyncio.to_thread(call, self.upstream))
        line = self.stack.enter_context(closing(Line(self.upstream)))
        assert await asyncio.to_thread(line.hear) == GREETING
        return line

    async def tls_of(self, instance: str) -> ssl.SSLContext:
        """Return the TLS settings of ``SERVICE-NUMBER``, for calls without its sidecar."""
        await self.mesh.register(instance, "server-1")
        leaf = (
            await self.mesh.agent("server-1").leaves.entry(instance.rpartition("-")[0], instance).wait(0, TIMEOUT_S)
        )
        return client_tls(leaf, self.directory)

    def first_words(self, tls: ssl.SSLContext, server_name: str | None = None) -> bytes:
        """Return what db says to a silent caller without a sidecar."""
        return first_words(self.public_port, tls, server_name)

    async def cannot_confirm(self, line: Line, cause: str) -> None:
        code, output = await self.mesh.lictor(*DENY, "-confirm-within=20s")
        assert await asyncio.to_thread(line.ask), "the denied connection is closed"
        assert (code, "Enforced on" in output, "cannot confirm" in output) == (0, False, True), output
        assert cause in output


@asynccontextmanager
async def pair(directory: Path, **proxy: Any) -> AsyncIterator[Pair]:
    """``proxy`` are fields of Envoy's registration."""
    need_envoy()
    public = free_ports(1)[0]
    with echo() as app, ExitStack() as stack:
        async with site(directory, clients=0, xds=True) as mesh:
            await mesh.register(
                "db-1", "server-1", Port=app, Connect={"SidecarService": {"Port": public, "Proxy": proxy}}
            )
            await mesh.silent("intentions", "create", "web", "db")
            web = await mesh.start("web-1", "server-1", upstreams=(UpstreamSpec("db"),))
            try:
                yield Pair(mesh, directory, stack, f"127.0.0.1:{web.ports.upstreams['db']}", public)
            finally:
                await asyncio.to_thread(stack.close)
