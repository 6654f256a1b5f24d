"""The calls that a chaos run sends through the mesh."""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NamedTuple
from urllib.parse import urlsplit

import aiohttp

from cli.errors import UsageError
from cli.local.chaos.history import MeshCall
from cli.local.cluster.mesh import Mesh
from cli.local.cluster.supervisor import Supervisor

INTERVAL_S = 0.05
TIMEOUT_S = 5.0
RECOVERY_S = 15.0
TCP_HOLD_S = 0.25
"""A sidecar accepts every connection from its app, and closes it if the call fails. That may take this long."""


class Route(NamedTuple):
    """One kind of call."""

    name: str
    urls: dict[str, str]
    """Where to send it, by calling instance. With the scheme ``tcp``, a call only connects."""
    error_status: int = 400
    """The lowest status that counts as a failure."""


def routes_of(cluster: Supervisor, targets: Sequence[str]) -> list[Route]:
    """Return a route for each upstream of each service, and those of ``-call``. Raises UserFacingError."""
    statuses = Mesh(cluster, lambda text: None).status()
    routes = {target: Route(target, {"": target}) for target in targets if target.startswith("http://")}
    paths = [target.partition("/")[::2] for target in targets if target not in routes]
    api = cluster.api(cluster.names[0], TIMEOUT_S)

    def add(name: str, caller: str, url: str, error_status: int = 400) -> None:
        routes.setdefault(name, Route(name, {}, error_status)).urls[caller] = url

    for status in statuses:
        for upstream, address in status.upstreams.items():
            pair = f"{status.service} -> {upstream}"
            given = [path for name, path in paths if name == upstream]
            for path in given:
                add(f"{pair} /{path}", status.name, f"http://{address}/{path}")
            if not given:
                is_http = api.config.chain(upstream).fetch()["Chain"]["Protocol"] == "http"
                add(pair, status.name, f"{'http' if is_http else 'tcp'}://{address}/", 500)  # it may have no /
    for name, path in paths:
        if any(name in status.upstreams for status in statuses):
            continue
        instances = [status for status in statuses if status.service == name and status.port]
        if not instances:
            raise UsageError(f"-call: {name!r} is not an upstream, a service with a port, or an http:// URL")
        for status in instances:
            add(f"{name} /{path}", status.name, f"http://127.0.0.1:{status.port}/{path}")
    return list(routes.values())


class Caller:
    """Sends calls at a fixed rate, however long they take. Instances in ``down`` make none."""

    def __init__(self, now_s: Callable[[], float]) -> None:
        self._now_s = now_s
        self.down: set[str] = set()
        self.calls: list[MeshCall] = []

    async def run(self, route: Route, is_over: Callable[[], bool]) -> None:
        """Send one route's calls."""
        async with asyncio.TaskGroup() as group:
            while not is_over():
                if callers := [name for name in route.urls if name not in self.down]:
                    group.create_task(self._call(route, callers[0]))
                await asyncio.sleep(INTERVAL_S)

    async def recovered(self) -> bool:
        """Wait until a new call on each route that has ever worked succeeds. Return False after `RECOVERY_S`."""
        since_s = self._now_s()
        first = len(self.calls)
        working = {call.route for call in self.calls if not call.error}
        while working - {call.route for call in self.calls[first:] if call.begin_s > since_s and not call.error}:
            if self._now_s() > since_s + RECOVERY_S:
                return False
            await asyncio.sleep(INTERVAL_S)
        return True

    async def _call(self, route: Route, caller: str) -> None:
        begin_s = self._now_s()
        url = route.urls[caller]
        is_tcp = url.startswith("tcp:")
        try:
            async with asyncio.timeout(TIMEOUT_S):
                error = await (_connect(url) if is_tcp else _get(url, route.error_status))
        except TimeoutError:
            error = f"no response within {TIMEOUT_S:g} s"
        except OSError, aiohttp.ClientError:
            error = "connection failed"
        if caller not in self.down:
            self.calls.append(MeshCall(route.name, begin_s, self._now_s(), error, is_timed=not is_tcp))


async def _send_once(request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType) -> aiohttp.ClientResponse:
    """Keep aiohttp from hiding a dropped connection. It retries only after some subclasses of this error."""
    try:
        return await send(request)
    except aiohttp.ClientConnectionError as error:
        raise aiohttp.ClientConnectionError(str(error)) from error


async def _get(url: str, error_status: int) -> str:
    async with aiohttp.ClientSession(middlewares=[_send_once]) as session:
        async with session.get(url, allow_redirects=False) as response:
            async for _ in response.content.iter_any():
                pass
            return f"HTTP {response.status}" if response.status >= error_status else ""


async def _connect(url: str) -> str:
    address = urlsplit(url)
    reader, writer = await asyncio.open_connection(address.hostname, address.port)
    try:
        with suppress(TimeoutError):
            if not await asyncio.wait_for(reader.read(1), TCP_HOLD_S):
                return "connection closed"
        return ""
    finally:
        writer.close()
