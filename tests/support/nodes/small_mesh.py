"""A small working mesh in this process: an agent, the gateway ``edge``, and ``web``, which calls ``shop``."""

import asyncio
import io
import re
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, redirect_stderr, redirect_stdout, suppress
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from cli.api.client import Api
from cli.main import main
from node.observability.traffic import view
from node.processes.sidecar.plan import SidecarPlan
from node.processes.sidecar.run import Runner
from node.processes.sidecar.upstreams import parse_upstreams
from node.server.traffic import mesh_traffic
from tests.support.api.http_api import Node, SigningBackend, TestCa, serving
from tests.support.ports import free_ports
from tests.support.promises import PATIENCE_S
from tests.support.sidecars.agentless import App
from tests.support.sidecars.reserved_plan import with_reserved_ports

ROOT = Path(__file__).resolve().parents[3]
_STREAM = b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nevent\r\n"
_UPGRADE = b"HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\nevent"


async def poll[T](read: Callable[[], Awaitable[T]], holds: Callable[[T], object] = bool) -> T:
    """Return the first value for which a condition holds; fail with the last one if there is none in time."""
    deadline = asyncio.get_running_loop().time() + PATIENCE_S
    while not holds(value := await read()):
        assert asyncio.get_running_loop().time() < deadline, value
        await asyncio.sleep(0.05)
    return value


def route(path: str = "/cart", name: str = "store", service: str = "shop") -> dict[str, Any]:
    """Return an ``http-route`` of the gateway."""
    rule = {"Matches": [{"Path": {"Match": "prefix", "Value": path}}], "Services": [{"Name": service}]}
    return {"Kind": "http-route", "Name": name, "Parents": [{"Name": "edge"}], "Rules": [rule]}


class SmallMesh:
    """The mesh, and the operations with which tests break and inspect it."""

    def __init__(self, node: Node, stack: AsyncExitStack, patch: pytest.MonkeyPatch) -> None:
        self.node, self.patch, self._stack = node, patch, stack
        (self.port,) = free_ports(1)
        """Of the gateway's listener ``web``."""
        self.app = App(self._serve)
        self.app_status = 200
        """For paths under ``/cart``; the app responds to all others with 404."""
        self.statuses: dict[bytes, int] = {}
        """Overrides the app's status for a method and target, such as ``POST /cart/up``."""
        self.hung: set[bytes] = set()
        """The methods and targets to which the app never responds."""
        self.app_bytes = 0
        self.slow_every = 0
        """If set, the app never responds to one in this many requests."""
        self._requests = 0
        self.proxies: dict[str, tuple[Runner, asyncio.Task[int]]] = {}

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while head := await reader.read(65536):
            self.app_bytes += len(head)
            self._requests += 1
            if self.slow_every and self._requests % self.slow_every == 0:
                continue
            if head.partition(b" HTTP/")[0] in self.hung:
                continue
            if head.startswith(b"GET /cart/events"):  # one event of a response that never ends
                writer.write(_UPGRADE if b"websocket" in head else _STREAM)
                continue
            status = self.app_status if head.startswith(b"GET /cart") else 404
            status = self.statuses.get(head.partition(b" HTTP/")[0], status)
            writer.write(b"HTTP/1.1 %d Status\r\nContent-Length: 0\r\n\r\n" % status)

    async def write(self, *entries: dict[str, Any]) -> None:
        """Write configuration entries."""
        for entry in entries:
            await self.node.put("/v1/config", entry)

    async def listen(self, *listeners: dict[str, Any]) -> None:
        """Write the gateway's entry. The listeners have defaults for their name and port."""
        complete = [{"Name": "web", "Port": self.port, "Protocol": "http"} | listener for listener in listeners]
        await self.write({"Kind": "api-gateway", "Name": "edge", "Listeners": complete})

    async def register(self, name: str, port: int = 0, **fields: Any) -> None:
        """Register the instance ``NAME-1``."""
        await self.node.put("/v1/agent/service/register", {"Name": name, "ID": f"{name}-1", "Port": port, **fields})

    async def start(self, name: str, port: int = 0, upstreams: str = "", kind: str = "") -> Runner:
        """Register ``NAME-1``, and run its sidecar or, with ``kind``, run it as a gateway."""
        await self.register(name, port, Kind=kind)
        specs = parse_upstreams(upstreams)
        config = {"bind_address": "127.0.0.1"} if kind else {}
        plan = SidecarPlan(
            name, f"{name}-1", port, upstreams=specs, drain_s=0, preserved_fields={}, gateway=kind, config=config
        )
        runner = Runner(with_reserved_ports(plan), Api(self.node.url))
        self.proxies[name] = runner, asyncio.ensure_future(runner.run())
        self._stack.push_async_callback(self.stop, name)
        await asyncio.wait_for(runner.ready.wait(), PATIENCE_S)
        return runner

    async def stop(self, name: str) -> None:
        """Stop a proxy. It stays registered."""
        if name in self.proxies:
            runner, task = self.proxies.pop(name)
            runner.stopping.set()
            await task

    async def lictor(self, *words: str) -> tuple[int, str]:
        """Run a command in this process. Return its exit code and output."""
        with redirect_stdout(io.StringIO()) as output, redirect_stderr(output):
            code = await asyncio.to_thread(main, words)
        return code, output.getvalue()

    async def run(self, *words: str) -> str:
        """Run a command that must succeed."""
        code, output = await self.lictor(*words)
        assert code == 0, output
        return output

    async def spawn(self, *words: str) -> asyncio.subprocess.Process:
        """Run a command as a process, until the test ends."""
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "cli", *words, stdout=asyncio.subprocess.PIPE, cwd=ROOT
        )

        async def end() -> None:
            with suppress(ProcessLookupError):
                process.terminate()
            await process.communicate()

        self._stack.push_async_callback(end)
        return process

    async def get(self, path: str = "/cart", *, via: str = "edge", **headers: str) -> int:
        """Return the status of a request through the gateway, or through an upstream of ``via``; 0 if it has none."""
        port = self.port if via == "edge" else next(iter(self.proxies[via][0].ports.upstreams.values()))
        try:
            async with self.node.http.get(f"http://127.0.0.1:{port}{path}", headers=headers) as response:
                return response.status
        except aiohttp.ClientError:
            return 0

    def keep_sending(self, path: str = "/cart", *, via: str = "edge", pause_s: float = 0.05, **headers: str) -> None:
        """Repeat a request until the test ends."""

        async def send() -> None:
            while True:
                await self.get(path, via=via, **headers)
                await asyncio.sleep(pause_s)

        async def end() -> None:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

        task = asyncio.ensure_future(send())
        self._stack.push_async_callback(end)

    async def status(self) -> dict[str, Any]:
        """Return the mesh's status."""
        return dict(await self.node.get("/v1/mesh/status"))

    async def healthy(self) -> None:
        """Wait until the mesh is healthy, and has no warning."""
        await poll(self.status, lambda status: status["Healthy"] and not status["Troubles"])

    async def problem(self, pattern: str) -> dict[str, Any]:
        """Wait for a problem whose text matches."""

        def matching(status: dict[str, Any]) -> list[dict[str, Any]]:
            return [problem for problem in status["Troubles"] if re.search(pattern, problem["Text"])]

        return matching(await poll(self.status, matching))[0]


@asynccontextmanager
async def small_mesh(directory: Path, backend: Any = None, host: str = "n1") -> AsyncIterator[SmallMesh]:
    """Run the mesh, with traffic reports that are much more frequent than usual."""
    async with AsyncExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        for name in ("POLL_INTERVAL_S", "FRESH_S", "FAILURE_DELAY_S"):
            patch.setattr(view, name, 0.05)
        patch.setattr(mesh_traffic, "WATCHED_INTERVAL_S", 0.1)
        patch.setattr(mesh_traffic, "CACHE_TTL_S", 0.05)
        patch.setattr(
            "node.processes.sidecar.status_lines.print_status", lambda _: None
        )  # or it would mix with the output of commands
        if backend is None:
            backend = SigningBackend(TestCa(), host)  # it attributes the agent's reports to this node
            stack.push_async_callback(backend.close)
            await backend.use_root()
        node = await stack.enter_async_context(serving(directory, backend=backend, node=host, heartbeat_s=0.1))
        patch.setenv("LICTOR_HTTP_ADDR", node.url)
        mesh = SmallMesh(node, stack, patch)
        await mesh.app.start()
        stack.push_async_callback(mesh.app.stop)
        await mesh.write({"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http"}}, route())
        await mesh.listen({})
        for source in ("edge", "web"):
            await node.put(f"/v1/connect/intentions/exact?source={source}&destination=shop", {"Action": "allow"})
        await mesh.start("shop", mesh.app.port)
        await mesh.start("web", upstreams="shop")
        await mesh.start("edge", kind="api-gateway")
        await poll(mesh.get, lambda status: status == 200)
        await mesh.healthy()
        yield mesh
