"""``lictor why`` follows the time of slow calls through real sidecars, to a database behind a pooled application."""

import asyncio
import json
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any

import msgspec
import pytest

from cli.commands.demo.stage import is_listening
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.reports import GetWaits
from node.observability.diagnosis import call_times
from node.observability.diagnosis.collector import waits as collector
from node.observability.traffic import waits
from proxy.control import wait_marks
from tests.support.apps.mariadb import mariadb
from tests.support.apps.postgres import postgres_as
from tests.support.nodes.processes import a_free_port, need, running
from tests.support.nodes.small_mesh import SmallMesh, poll, route, small_mesh
from tests.support.promises import eventually
from tests.support.slowness.apps import listen

type Query = Callable[[bytes], Awaitable[bytes]]
POOL_SIZE = 3
BLAME = "the time goes inside db, or to something that it calls outside the mesh"


class Site:
    """``client`` and the gateway call ``api``, which queries ``db`` through a pool."""

    def __init__(self, mesh: SmallMesh, stack: AsyncExitStack) -> None:
        self.mesh = mesh
        self.stack = stack

    async def start(self, db_port: int, connect: Callable[[int], Awaitable[Query]], query: bytes) -> None:
        mesh = self.mesh
        pool = asyncio.Queue[Query]()

        async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            while await reader.read(65536):
                connection = await pool.get()
                await connection(query)
                pool.put_nowait(connection)
                writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")

        await mesh.write({"Kind": "service-defaults", "Name": "db", "Protocol": "tcp"}, route(service="api"))
        for source, destination in (("client", "api"), ("edge", "api"), ("api", "db")):
            path = f"/v1/connect/intentions/exact?source={source}&destination={destination}"
            await mesh.node.put(path, {"Action": "allow"})
        await asyncio.gather(mesh.stop("web"), mesh.stop("shop"))
        await mesh.start("db", db_port)
        api_port = a_free_port()
        await listen(self.stack, api_port, serve)
        api = await mesh.start("api", api_port, upstreams="db")
        await mesh.start("client", upstreams="api")
        for _ in range(POOL_SIZE):
            pool.put_nowait(await connect(api.ports.upstreams["db"]))
        for via in ("client", "edge") * 4:
            mesh.keep_sending(via=via, pause_s=0.3)
        for caller, callee in (("client", "api"), ("edge", "api"), ("api", "db")):
            await poll(partial(self._usual_steps, caller, callee), lambda count: count >= 2)

    async def _usual_steps(self, caller: str, callee: str) -> int:
        """Ask the server directly, because a whole diagnosis in this process would slow the calls."""
        await asyncio.sleep(0.2)
        reply = await call_operator(self.mesh.node.backend, GetWaits(caller, callees=(callee,)))
        steps = msgspec.convert(reply, waits.ServiceWaits).sent[callee]
        return sum(values[0] >= call_times.USUAL_CALLS_MIN for values in steps.values())

    async def slowness(self, *words: str) -> dict[str, Any]:
        output = await self.mesh.run("why", "-json", *words)
        return dict(json.loads(output[output.index("{") :])["Slowness"])

    async def expect_blame(self) -> str:
        """Ask once calls look slow. The first answer that watches them must be right."""
        output = await poll(lambda: self.mesh.run("why", "client", "api"), lambda text: "Watching" in text)
        assert output.splitlines()[3] == BLAME, output
        return output

    async def program(self, *command: str) -> Query:
        """Run a client that prints one line for each line of input."""
        process = await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE)

        async def stop() -> None:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()

        self.stack.push_async_callback(stop)
        assert process.stdin
        assert process.stdout
        return _queries(process.stdout, process.stdin)


def _queries(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Query:
    async def query(line: bytes) -> bytes:
        writer.write(line + b"\n")
        return await reader.readline()

    return query


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    """Its history and its windows are much shorter than usual."""
    for module in (waits, call_times):
        monkeypatch.setattr(module, "STEP_S", 2)
    monkeypatch.setattr(wait_marks, "WINDOW_S", 1.5)
    monkeypatch.setattr(wait_marks, "LATEST_S", 1.0)
    monkeypatch.setattr(wait_marks, "MARK_INTERVAL_S_MIN", 0.2)
    monkeypatch.setattr(collector, "WATCH_S", 3)
    async with AsyncExitStack() as stack, small_mesh(tmp_path) as mesh:
        yield Site(mesh, stack)


@pytest.mark.slow
async def test_a_blocked_tcp_service_is_named_from_a_caller_and_from_a_url(site: Site) -> None:
    is_unlocked = asyncio.Event()
    is_unlocked.set()
    site.stack.callback(is_unlocked.set)

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while line := await reader.readline():
            await is_unlocked.wait()
            writer.write(line)

    async def connect(port: int) -> Query:
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        site.stack.callback(writer.close)
        return _queries(reader, writer)

    port = a_free_port()
    await listen(site.stack, port, serve)
    await site.start(port, connect, b"query")
    top = json.loads(await site.mesh.run("top", "-json"))
    assert next(row for row in top["Services"] if row["Service"] == "db")["P50Ms"] > 0

    is_unlocked.clear()
    lines = (await site.expect_blame()).splitlines()
    assert lines[0] == "The calls look slow. Watching them for 3 s to see where the time goes…"
    assert lines[1].startswith("calls from client to api take ")
    assert lines[2].startswith("api waits ")
    assert lines[2].endswith(f"; {POOL_SIZE} calls are still waiting")
    found = await site.slowness(f"http://localhost:{site.mesh.port}/cart")
    assert (found["Kind"], found["Service"], found["Caller"]) == ("service", "db", "api")
    assert found["Lines"][0].startswith("calls from edge to api take ")

    unwatched = await site.mesh.node.get("/v1/mesh/why?source=client&destination=api")
    assert (unwatched["Status"], unwatched["Slowness"]["Kind"], unwatched["WatchSeconds"]) == (0, "", 3)
    assert "4 calls are still waiting" in unwatched["Text"], "older commands print only the text"


@pytest.mark.external
async def test_a_locked_table_in_postgresql(site: Site, tmp_path: Path) -> None:
    def connect(port: int) -> Awaitable[Query]:
        return site.program("psql", "-XAtq", "-h", "127.0.0.1", "-p", str(port), "-U", "app", "postgres")

    need("psql")
    port = site.stack.enter_context(postgres_as(tmp_path))
    admin = await connect(port)
    await admin(b"CREATE TABLE jobs (id int); SELECT 1;")
    await site.start(port, connect, b"SELECT count(*) FROM jobs;")
    await admin(b"BEGIN; LOCK TABLE jobs; SELECT 1;")
    await site.expect_blame()


@pytest.mark.external
async def test_a_locked_table_in_mariadb(site: Site, tmp_path: Path) -> None:
    def connect(port: int) -> Awaitable[Query]:
        return site.program("mariadb", "--no-defaults", "--skip-ssl", "-BNn", "-h", "127.0.0.1", "-P", str(port))

    port = site.stack.enter_context(mariadb(tmp_path))
    admin = await connect(port)
    await admin(b"CREATE DATABASE app; CREATE TABLE app.jobs (id int); SELECT 1;")
    await site.start(port, connect, b"SELECT count(*) FROM app.jobs;")
    await admin(b"LOCK TABLES app.jobs WRITE; SELECT 1;")
    await site.expect_blame()


@pytest.mark.external
async def test_a_slow_script_in_redis(site: Site, tmp_path: Path) -> None:
    def connect(port: int) -> Awaitable[Query]:
        return site.program("redis-cli", "-p", str(port))

    need("redis-server", "redis-cli")
    port = a_free_port()
    command = ["redis-server", "--port", str(port), "--bind", "127.0.0.1", "--save", ""]
    site.stack.enter_context(running(command, cwd=tmp_path))
    await eventually(lambda: is_listening(port))
    await site.start(port, connect, b"INCR visits")
    script = (
        "local function now() local t = redis.call('TIME') return t[1] + t[2] / 1e6 end "
        "local started = now() while now() < started + 0.4 do end return 1"
    )
    await site.program("redis-cli", "-p", str(port), "-r", "-1", "EVAL", script, "0")
    await site.expect_blame()
