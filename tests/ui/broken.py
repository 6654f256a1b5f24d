"""A mesh of 60 services, ways to break it, and screenshots of the resulting web UI.

    python -m tests.ui.broken FOLDER [WORD]     # a picture of each state, or of those whose names have the word

It is one cluster in one process: three servers, two hosts with agents, a few apps with real sidecars that call one
another, and rows in the catalog for all other services.
"""

import asyncio
import contextlib
import sys
import tempfile
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from cli.api.client import Api
from node.observability.traffic.ledger import WINDOW_S
from node.processes.sidecar.run import Runner, SidecarPlan
from node.processes.sidecar.upstreams import parse_upstreams
from node.server.backend.leader_route import DOWN_AFTER_S
from tests.support.api.http_api import Node, serving
from tests.support.nodes.cluster import Cluster, cluster
from tests.support.promises import PATIENCE_S
from tests.support.sidecars.agentless import App, naming
from tests.support.sidecars.reserved_plan import with_reserved_ports
from tests.ui.site import chromium, launched

SERVICES = 60
CALL_EVERY_S = 0.1
PATIENT = '[liveness]\nnode_ttl = "60s"\n'
"""All nodes share one loop here, which a busy machine may stop for seconds."""
ALLOWED = (("web", "api"), ("web", "db"), ("api", "db"), ("web", "cart"))
CART = {
    "Node": "host-0",
    "Address": "10.0.1.0",
    "Service": {"Service": "cart", "ID": "cart-0", "Port": 7000, "Connect": {"Native": True}},
}
"""The usual instance of ``cart``, an upstream that is not called."""


class Web:
    """An HTTP app; ``status`` is what it answers, 0: nothing."""

    def __init__(self) -> None:
        self.status = 200
        self.app = App(self._serve)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while (await reader.readuntil(b"\r\n\r\n")) and self.status:
            writer.write(b"HTTP/1.1 %d Said\r\nContent-Length: 2\r\n\r\nhi" % self.status)
            await writer.drain()
        await asyncio.sleep(PATIENCE_S)


@dataclass
class Stage:
    """The mesh, as it is and as the ways break it."""

    made: Cluster
    nodes: dict[str, Node]
    api: Web
    db: App
    ports: dict[str, int] = field(default_factory=dict)
    """Of the upstreams of ``web``."""
    spoilt: bool = False
    """Whether it is not known to be well again."""

    @property
    def node(self) -> Node:
        """The node that is asked, on which ``web`` runs."""
        return self.nodes["client-1"]

    async def put(self, path: str, body: Any = None) -> None:
        """Write to the API."""
        await self.node.put(path, body)

    async def delete(self, path: str) -> None:
        """Delete by the API."""
        async with self.node.http.delete(self.node.url + path) as done:
            assert done.status == 200, await done.text()

    async def allow(self, source: str, destination: str, **more: Any) -> None:
        """Write an intention."""
        await self.put(
            f"/v1/connect/intentions/exact?source={source}&destination={destination}", more or {"Action": "allow"}
        )

    async def troubles(self) -> list[dict[str, Any]]:
        """Return what is wrong, as the page is told."""
        found: dict[str, Any] = await self.node.get("/v1/mesh/status")
        return list(found["Troubles"])

    async def until(self, holds: Callable[[list[dict[str, Any]]], bool]) -> None:
        """Wait until this holds for what is wrong."""
        found: list[dict[str, Any]] = []
        try:
            async with asyncio.timeout(PATIENCE_S):
                while not holds(found := await self.troubles()):  # noqa: ASYNC110 - others report it
                    await asyncio.sleep(0.2)
        except TimeoutError:
            raise AssertionError(f"the last problems were: {[item['Text'] for item in found]}") from None

    async def recovers(self) -> None:
        """Wait until all is well."""
        await self.until(lambda found: not found)

    @asynccontextmanager
    async def instance(
        self, name: str, port: int = 0, *, node: str = "client-2", upstreams: str = "", number: int = 1, **more: Any
    ) -> AsyncIterator[Runner]:
        """Run an instance's sidecar; it stays registered when that ends."""
        at = self.nodes[node]
        id = f"{name}-{number}"
        await at.put("/v1/agent/service/register", {"Name": name, "ID": id, "Port": port, **more})
        plan = SidecarPlan(name, id, port, upstreams=parse_upstreams(upstreams), drain_s=0, preserved_fields={})
        runner = Runner(with_reserved_ports(plan), Api(at.url))
        running = asyncio.ensure_future(runner.run())
        try:
            async with asyncio.timeout(PATIENCE_S):
                await runner.ready.wait()
            yield runner
        finally:
            runner.stopping.set()
            async with asyncio.timeout(PATIENCE_S):
                await running

    async def call(self, port: int, words: bytes) -> None:
        """Call through an upstream, without end."""
        while True:
            with contextlib.suppress(OSError, TimeoutError, asyncio.IncompleteReadError):
                async with asyncio.timeout(1):
                    reader, writer = await asyncio.open_connection("127.0.0.1", port)
                    with contextlib.closing(writer):
                        writer.write(words)
                        await reader.readexactly(2)
            await asyncio.sleep(CALL_EVERY_S)


@asynccontextmanager
async def stage(directory: Path) -> AsyncIterator[Stage]:
    """Run the mesh; all is well when it is ready."""
    async with cluster(directory / "servers", servers=3, clients=2, extra=PATIENT) as made, AsyncExitStack() as stack:
        await made.leader()
        nodes = {
            # In the client's own directory: its heartbeats have the node's id, and else count for nothing.
            name: await stack.enter_async_context(
                serving(client.node.data_dir, backend=client.backend, node=name)  # type: ignore[arg-type]  # it answers, and no more
            )
            for name, client in made.clients.items()
        }
        web = Web()
        shown = Stage(made, nodes, web, App(naming("db")))
        for app in (web.app, shown.db):
            await app.start()
            stack.push_async_callback(app.stop)
        await _fill(shown)
        for pair in ALLOWED:
            await shown.allow(*pair)
        await stack.enter_async_context(shown.instance("db", shown.db.port))
        await stack.enter_async_context(shown.instance("api", web.app.port, upstreams="db"))
        caller = await stack.enter_async_context(shown.instance("web", node="client-1", upstreams="api,db,cart"))
        shown.ports = caller.ports.upstreams
        for name, words in (("api", b"GET / HTTP/1.1\r\nHost: api\r\n\r\n"), ("db", b"hello\n")):
            task = asyncio.ensure_future(shown.call(shown.ports[name], words))
            stack.callback(task.cancel)
        await shown.recovers()
        yield shown


async def _fill(shown: Stage) -> None:
    """Register services of other hosts, so that there are 60, and the servers, which do that by their agents."""
    for n, name in enumerate(shown.made.servers, 1):
        row = {"Node": name, "Address": f"10.0.0.{n}", "Service": {"Service": "consul", "ID": "consul", "Port": 8300}}
        await shown.put("/v1/catalog/register", row)
    await shown.put("/v1/catalog/register", CART)
    for n in range(SERVICES - 4):
        node = f"host-{n % 12}"
        row = {"Service": f"service-{n}", "ID": f"service-{n}-1", "Port": 8000 + n}
        check = {"CheckID": f"service-{n}:up", "Name": "HTTP", "Status": "passing", "ServiceID": row["ID"]}
        await shown.put(
            "/v1/catalog/register", {"Node": node, "Address": f"10.0.1.{n % 12}", "Service": row, "Checks": [check]}
        )


# The ways. Each is a context: the mesh is broken within it.


@asynccontextmanager
async def app_ends(shown: Stage) -> AsyncIterator[None]:
    """The app of ``api`` takes no connection."""
    await shown.api.app.stop()
    try:
        yield
    finally:
        await shown.api.app.start()


def answers(status: int) -> Callable[[Stage], AbstractAsyncContextManager[None]]:
    """Return a way: ``api`` answers with this status; 0: not at all."""

    @asynccontextmanager
    async def way(shown: Stage) -> AsyncIterator[None]:
        shown.api.status = status
        try:
            yield
        finally:
            shown.api.status = 200

    return way


@asynccontextmanager
async def database_ends(shown: Stage) -> AsyncIterator[None]:
    """The app of ``db``, which speaks no HTTP, takes no connection."""
    await shown.db.stop()
    try:
        yield
    finally:
        await shown.db.start()


def writes(
    path: str, body: Any, undo: str, *, again: Any = None
) -> Callable[[Stage], AbstractAsyncContextManager[None]]:
    """Return a way: something is written, and afterwards deleted, or written with ``again``."""

    @asynccontextmanager
    async def way(shown: Stage) -> AsyncIterator[None]:
        await shown.put(path, body)
        try:
            yield
        finally:
            await (shown.put(undo, again) if again is not None else shown.delete(undo))

    return way


@asynccontextmanager
async def intention_deleted(shown: Stage) -> AsyncIterator[None]:
    """No intention allows ``web`` to call ``api``."""
    await shown.delete("/v1/connect/intentions/exact?source=web&destination=api")
    try:
        yield
    finally:
        await shown.allow("web", "api")


@asynccontextmanager
async def audited(shown: Stage) -> AsyncIterator[None]:
    """Only audit mode lets ``web`` call ``api``."""
    entry = {"Kind": "service-defaults", "Name": "api", "Meta": {"lictor-intentions": "audit"}}
    await shown.put("/v1/config", entry)
    await shown.delete("/v1/connect/intentions/exact?source=web&destination=api")
    try:
        yield
    finally:
        await shown.allow("web", "api")
        await shown.delete("/v1/config/service-defaults/api")


def rows(**changes: str) -> Callable[[Stage], AbstractAsyncContextManager[None]]:
    """Return a way: a check in the catalog is not passing."""

    @asynccontextmanager
    async def way(shown: Stage) -> AsyncIterator[None]:
        check = {"Node": "host-3", "Name": "HTTP", "ServiceID": "service-3-1", "CheckID": "service-3:up"} | changes
        body = {"Node": check["Node"], "SkipNodeUpdate": True, "Check": check}
        await shown.put("/v1/catalog/register", body)
        try:
            yield
        finally:
            if "CheckID" in changes:
                await shown.put("/v1/catalog/deregister", {"Node": check["Node"], "CheckID": check["CheckID"]})
            else:
                check |= {"Status": "passing", "Output": ""}
                await shown.put("/v1/catalog/register", body)

    return way


@asynccontextmanager
async def sidecar_ends(shown: Stage) -> AsyncIterator[None]:
    """The sidecar of a new instance, the only one of ``cart``, ends."""
    async with shown.instance("cart", shown.db.port):
        await shown.put("/v1/catalog/deregister", {"Node": "host-0", "ServiceID": "cart-0"})
    try:
        yield
    finally:
        await shown.put("/v1/catalog/register", CART)
        await _deregister(shown, "cart")


async def _deregister(shown: Stage, name: str, number: int = 1) -> None:
    await shown.nodes["client-2"].put(f"/v1/agent/service/deregister/{name}-{number}")


@asynccontextmanager
async def one_of_two_fails(shown: Stage) -> AsyncIterator[None]:
    """A second instance of ``api`` answers 500, and is left out after a while."""
    bad = Web()
    bad.status = 500
    await bad.app.start()
    try:
        async with shown.instance("api", bad.app.port, number=2):
            yield
    finally:
        await _deregister(shown, "api", 2)
        await bad.app.stop()


@asynccontextmanager
async def denied_by_request(shown: Stage) -> AsyncIterator[None]:
    """Permissions let ``web`` call ``api`` by PUT alone."""
    await shown.put("/v1/config", {"Kind": "service-defaults", "Name": "api", "Protocol": "http"})
    await shown.allow(
        "web", "api", Permissions=[{"Action": "allow", "HTTP": {"Methods": ["PUT"], "PathPrefix": "/"}}]
    )
    try:
        yield
    finally:
        await shown.allow("web", "api")
        await shown.delete("/v1/config/service-defaults/api")


@asynccontextmanager
async def in_maintenance(shown: Stage) -> AsyncIterator[None]:
    """Someone else has taken ``db`` out of service, and forgotten it."""
    path = "/v1/agent/service/maintenance/db-1?enable="
    await shown.nodes["client-2"].put(f"{path}true&reason=new%20disk")
    try:
        yield
    finally:
        await shown.nodes["client-2"].put(f"{path}false")


@asynccontextmanager
async def wrong_port(shown: Stage) -> AsyncIterator[None]:
    """``cart`` is registered with a port at which nothing listens, and is called."""
    async with shown.instance("cart", 9):
        await shown.put("/v1/catalog/deregister", {"Node": "host-0", "ServiceID": "cart-0"})
        task = asyncio.ensure_future(shown.call(shown.ports["cart"], b"hello\n"))
        try:
            yield
        finally:
            task.cancel()
            await shown.put("/v1/catalog/register", CART)
            await _deregister(shown, "cart")


def servers_end(*names: str) -> Callable[[Stage], AbstractAsyncContextManager[None]]:
    """Return a way: servers end."""

    @asynccontextmanager
    async def way(shown: Stage) -> AsyncIterator[None]:
        for name in names:
            await shown.made.stop_server(name)
        try:
            yield
        finally:
            for name in names:
                await shown.made.start_server(name)

    return way


def routed(**entry: Any) -> Callable[[Stage], AbstractAsyncContextManager[None]]:
    """Return a way: a configuration entry leads the calls to ``api`` nowhere."""
    entry = {"Name": "api", **entry}

    @asynccontextmanager
    async def way(shown: Stage) -> AsyncIterator[None]:
        await shown.put("/v1/config", entry)
        try:
            yield
        finally:
            await shown.delete(f"/v1/config/{entry['Kind']}/api")

    return way


class Way(NamedTuple):
    """One way to break the mesh, and what is shown first."""

    name: str
    breaks: Callable[[Stage], AbstractAsyncContextManager[None]]
    cause: str
    """Words of the cause."""
    remedy: str
    """Words of what to do."""
    begins_s: float = 0.0
    """How long the fault must last before it counts as this cause."""


TO_API = "/v1/connect/intentions/exact?source=web&destination=api"
ALLOW = {"Action": "allow"}
REVOCATION = {"Kind": "service", "Value": "web"}
V2 = {"v2": {"Filter": "Service.Meta.version == 2"}}
CLOCK = {"CheckID": "_node_warning:clock", "ServiceID": "", "Status": "warning"}
ALIVE = {"Node": "host-5", "CheckID": "serfHealth", "Name": "Serf", "ServiceID": "", "Status": "critical"}

WAYS = [
    Way("app-ends", app_ends, "calls to api are failing; last error: api-1 did not accept", "start the app"),
    Way("app-answers-500", answers(500), "are failing; last error: api-1 responded with 500", "lictor tap api"),
    # The counters name the instance once the few slow calls outweigh the many fast ones before them.
    Way("app-hangs", answers(0), "to api are failing; last error: api-1 did not complete", "lictor tap api",
        begins_s=WINDOW_S),
    Way("database-ends", database_ends, "to db are failing; last error: db-1 did not accept", "start the app"),
    Way("one-of-two-fails", one_of_two_fails, "api-2 responded with 500", "lictor tap api"),
    Way("wrong-port", wrong_port, "calls to cart are failing; last error: cart-1 did not accept", "registered port"),
    Way("check-fails", rows(Status="critical", Output="503 from the database"),
        "no instance of service-3 is healthy: service-3-1 on host-3 is failing health", "lictor health service-3"),
    Way("sidecar-ends", sidecar_ends, "nobody can call cart: cart-1 on client-2 has no running sidecar", "connect"),
    Way("maintenance", in_maintenance, "db-1 on client-2 is in maintenance mode: new disk", "lictor maint -disable"),
    Way("no-intention", intention_deleted, "web to api are denied: no intention", "intentions create web api"),
    Way("denied", writes(TO_API, {"Action": "deny"}, TO_API, again=ALLOW), "web to api are denied: the intention",
        "intentions create -replace web api"),
    Way("denied-by-request", denied_by_request, "no permission that allows GET /", "lictor intentions match api"),
    Way("revoked", writes("/v1/connect/revocations", REVOCATION, "/v1/connect/revocations?kind=service&value=web"),
        "identity is revoked", "lictor why web"),
    Way("audited", audited, "web to api are allowed only by audit mode", "lictor intentions create web api"),
    Way("redirected-to-nobody", routed(Kind="service-resolver", Redirect={"Service": "nobody"}), "nobody",
        "remove the reference"),
    Way("empty-subset", routed(Kind="service-resolver", DefaultSubset="v2", Subsets=V2), "v2", "lictor why web api"),
    Way("clock-is-wrong", rows(**CLOCK, Output="the clock of host-3 is 90 s behind"), "clock of host-3", "NTP"),
    Way("host-is-silent", rows(**ALIVE, Output="no heartbeat"), "host-5 is not responding", "lictor cluster up"),
    # These servers run no agent, so no missed heartbeat confirms that one is down.
    Way("server-ends", servers_end("server-3"), "server server-3 is not responding", "lictor cluster up"),
    Way("quorum-is-lost", servers_end("server-2", "server-3"), "2 of 3 servers are down: server-2, server-3",
        "lictor cluster up", DOWN_AFTER_S),
]  # fmt: skip


async def main(program: str, folder: Path, word: str) -> None:
    """Take a picture of the page in each state."""
    with tempfile.TemporaryDirectory() as directory:
        async with stage(Path(directory)) as shown, launched(program) as browser:
            for way in [one for one in WAYS if word in one.name]:
                async with way.breaks(shown):
                    await shown.until(partial(_names, way.cause))
                    page = await browser.new_page(base_url=shown.node.url, viewport={"width": 1360, "height": 900})
                    await page.goto("/ui/mesh")
                    await page.get_by_text(way.cause).first.wait_for()
                    await page.screenshot(path=folder / f"{way.name}.png")
                    await page.close()
                print(folder / f"{way.name}.png")
                await shown.recovers()


def _names(cause: str, troubles: list[dict[str, Any]]) -> bool:
    return any(cause.lower() in one["Text"].lower() for one in troubles)


if __name__ == "__main__":
    found = chromium()
    if found is None:
        sys.exit("chromium is not installed")
    asyncio.run(main(found, Path(sys.argv[1]), "".join(sys.argv[2:])))
