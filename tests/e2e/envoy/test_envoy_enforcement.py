"""A denial is called enforced only if Envoy has closed the connections that it denies."""

import asyncio
import json
import signal
import socket
import ssl
import uuid
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, closing
from dataclasses import dataclass
from pathlib import Path
from subprocess import Popen
from typing import Any

import pytest

from cli.api.client import Api
from cli.commands.connect.envoy import find_binary
from node.processes.sidecar.upstreams import UpstreamSpec
from tests.support.envoy.sidecars import GREETING, TIMEOUT_S, Line, call, echo, need_envoy, tls_from
from tests.support.nodes.dev_agent import LICTOR, running
from tests.support.nodes.enforcing import Site, site
from tests.support.ports import free_ports
from tests.support.promises import eventually

pytestmark = pytest.mark.slow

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

    async def start_by_hand(self, *arguments: str, **source: Any) -> Popen[bytes]:
        _, text = await self.mesh.lictor("connect", "envoy", "-sidecar-for=db-1", "-bootstrap")
        config = json.loads(text)
        config["admin"]["address"]["socket_address"]["port_value"] = 0
        for name in ("cds_config", "lds_config"):
            config["dynamic_resources"][name] |= source
        (file := self.directory / "bootstrap.json").write_text(json.dumps(config))
        return self.run(find_binary(""), "-c", str(file), "--concurrency", "1", *arguments)

    async def open_call(self) -> Line:
        await eventually(lambda: asyncio.to_thread(call, self.upstream))
        line = self.stack.enter_context(closing(Line(self.upstream)))
        assert await asyncio.to_thread(line.hear) == GREETING
        return line

    def first_words(self, tls: ssl.SSLContext) -> bytes:
        """Return what db says to a silent caller without a sidecar."""
        with socket.create_connection(("127.0.0.1", self.public_port), TIMEOUT_S) as plain:
            try:
                with tls.wrap_socket(plain) as connection:
                    return connection.recv(len(GREETING))
            except ssl.SSLError, ConnectionError:
                return b""

    async def cannot_confirm(self, line: Line, cause: str) -> None:
        code, output = await self.mesh.lictor(*DENY, "-confirm-within=20s")
        assert await asyncio.to_thread(line.ask), "the denied connection is closed"
        assert (code, "Enforced on" in output, "cannot confirm" in output) == (0, False, True), output
        assert cause in output


@asynccontextmanager
async def pair(directory: Path) -> AsyncIterator[Pair]:
    need_envoy()
    public = free_ports(1)[0]
    with echo() as app, ExitStack() as stack:
        async with site(directory, clients=0, xds=True) as mesh:
            await mesh.register("db-1", "server-1", Port=app, Connect={"SidecarService": {"Port": public}})
            await mesh.silent("intentions", "create", "web", "db")
            web = await mesh.start("web-1", "server-1", upstreams=(UpstreamSpec("db"),))
            try:
                yield Pair(mesh, directory, stack, f"127.0.0.1:{web.ports.upstreams['db']}", public)
            finally:
                await asyncio.to_thread(stack.close)


@pytest.mark.parametrize("by_hand", [False, True])
async def test_a_short_drain_is_confirmed(tmp_path: Path, by_hand: bool) -> None:
    async with pair(tmp_path) as proxies:
        if by_hand:
            await proxies.start_by_hand("--disable-hot-restart", *SHORT_DRAIN)
        else:
            proxies.connect_envoy("--concurrency", "1")
        line = await proxies.open_call()
        await proxies.mesh.enforced(*DENY)
        assert not await asyncio.to_thread(line.ask)


@pytest.mark.parametrize("by_hand", [False, True])
async def test_a_long_drain_is_not_confirmed(tmp_path: Path, by_hand: bool) -> None:
    async with pair(tmp_path) as proxies:
        if by_hand:
            await proxies.start_by_hand("--disable-hot-restart")
        else:
            proxies.connect_envoy("--concurrency", "1", "--drain-time-s", "600")
        await proxies.cannot_confirm(await proxies.open_call(), "drain time")
        assert not await asyncio.to_thread(call, proxies.upstream)
        assert "proxy-behind" not in (await proxies.mesh.lictor("status", "-json"))[1]


async def test_a_hot_restart_is_not_confirmed(tmp_path: Path) -> None:
    """The old process keeps the stream. It ACKs new listeners, but no longer applies them."""
    async with pair(tmp_path) as proxies:
        base_id = tmp_path / "base-id"
        proxies.connect_envoy("--concurrency", "1", "--base-id-path", str(base_id))
        line = await proxies.open_call()
        flags = ("--base-id", base_id.read_text(), "--restart-epoch", "1", *SHORT_DRAIN)
        await proxies.start_by_hand(*flags, initial_fetch_timeout="0.2s")
        await eventually(lambda: proxies.has_logged("starting workers"))
        await proxies.cannot_confirm(line, "a second Envoy is starting")


async def test_a_second_envoy_with_previous_rules_is_not_enforced(tmp_path: Path) -> None:
    """The first one loses its stream while it is paused, and then shares the port with its replacement."""
    async with pair(tmp_path) as proxies:
        streams = proxies.mesh.agent("server-1").streams
        first = await proxies.start_by_hand("--disable-hot-restart", *SHORT_DRAIN)
        line = await proxies.open_call()
        first.send_signal(signal.SIGSTOP)
        try:
            await eventually(lambda: streams.pid_of("db-1-sidecar-proxy"), equals="")
            await proxies.start_by_hand("--disable-hot-restart", *SHORT_DRAIN)
            await eventually(lambda: streams.pid_of("db-1-sidecar-proxy"))
        finally:
            first.send_signal(signal.SIGCONT)
        await eventually(lambda: proxies.has_logged("is already connected"))
        code, output = await proxies.mesh.lictor(*DENY, "-confirm-within=3s")
        assert await asyncio.to_thread(line.ask), "the denied connection is closed"
        assert (code, "a second Envoy for this sidecar" in output) == (7, True), output
        first.kill()
        await proxies.mesh.enforced("intentions", "confirm", "db")


async def test_a_service_that_is_excepted_from_a_wildcard_hears_nothing(tmp_path: Path) -> None:
    """The app speaks first, and Envoy evaluates RBAC only on the caller's first byte."""
    async with pair(tmp_path) as proxies:
        mesh = proxies.mesh
        await mesh.silent("intentions", "create", "*", "db")
        proxies.connect_envoy("--concurrency", "1")
        await proxies.open_call()

        async def heard() -> set[bytes]:
            return {await asyncio.to_thread(call, proxies.upstream) for _ in range(5)}

        await mesh.enforced(*DENY)
        assert await heard() == {b""}
        await mesh.enforced("intentions", "create", "-deny", "website", "db")
        await mesh.lictor("intentions", "delete", "web", "db")
        await eventually(heard, equals={b"one hello\n"})

        # A revoked sidecar makes no calls, so only a caller that has kept the key reaches Envoy.
        api = Api(mesh.dc1.config.node("server-1").http_endpoint)
        kept = await asyncio.to_thread(tls_from, api, tmp_path, "web")
        assert await asyncio.to_thread(proxies.first_words, kept) == GREETING
        await mesh.enforced("identity", "revoke", "-service", "web", on="2 proxies")
        assert await asyncio.to_thread(proxies.first_words, kept) == b""
        await mesh.lictor("identity", "restore", "-service", "web")
        await eventually(heard, equals={b"one hello\n"})

        await mesh.enforced("intentions", "create", "-deny", "WEB", "db")
        assert await heard() == {b""}


async def test_the_access_log_shows_a_rejection_in_the_handshake(tmp_path: Path) -> None:
    """Envoy connects to the app before the handshake ends, so the line would otherwise look like an allowed call."""
    async with pair(tmp_path) as proxies:
        mesh = proxies.mesh
        log = tmp_path / "access.json"
        settings = {"Enabled": True, "Type": "file", "Path": str(log)}
        await mesh.dc1.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "AccessLogs": settings})
        await mesh.silent("intentions", "create", "*", "db")
        proxies.connect_envoy("--concurrency", "1", "--file-flush-interval-msec", "50")
        await proxies.open_call()
        await mesh.enforced(*DENY)
        assert not await asyncio.to_thread(call, proxies.upstream)
        await eventually(lambda: "verify_cert_failed:_SAN_matcher" in log.read_text())
