"""An asynchronous client for the agent's API, because catalog sync holds many blocking queries."""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager

import msgspec

from node.api.client.client import ROUTES, ApiClient, error_for
from node.api.client.errors import NoAgent
from node.api.client.subject import Body, Read, quote
from node.api.client.subjects.agent import CHECK_UPDATE_PATH
from node.api.client.subjects.catalog import TXN_PATH
from node.api.client.subjects.kubernetes import CLUSTER_IPS_PATH, KUBERNETES_SERVICES_PATH
from node.processes.kubernetes.errors import IntegrationError
from proxy.net.light_aiohttp import aiohttp
from raftstate.backoff import Backoff
from raftstate.model.reason_codes import REASON_HEADER
from raftstate.model.rows.kubernetes import KubernetesService
from raftstate.user_errors import UserFacingError

ROUTES.load_subjects()


log = logging.getLogger("lictor.kubernetes")

TIMEOUT_S = 30
WAIT_S = 60
PAUSE_S = 0.2
"""The minimum time between two requests of a watch."""


class Catalog:
    """The agent of this pod's node. Every method raises UserFacingError."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        self._session = session

    async def _request(self, method: str, path: str, body: object, params: dict[str, str]) -> tuple[bytes, int]:
        data = None if body is None else msgspec.json.encode(body)
        timeout = aiohttp.ClientTimeout(total=TIMEOUT_S + (WAIT_S if "index" in params else 0))
        try:
            async with self._session.request(method, path, params=params, data=data, timeout=timeout) as response:
                content = await response.read()
        except (aiohttp.ClientError, OSError) as error:
            raise NoAgent(f"cannot reach the agent of this node: {str(error) or 'timeout'}") from None
        if response.status != 200:
            raise error_for(response.status, content, response.headers.get(REASON_HEADER))
        return content, int(response.headers.get("X-Consul-Index", 0))

    async def get[T](self, read: Read[object], kind: type[T], **params: str) -> tuple[T, int]:
        """Return a decoded result and its index."""
        content, index = await self._request("GET", read.path, None, dict(read.params) | params)
        try:
            return msgspec.json.decode(content, type=kind), index
        except (ValueError, RecursionError) as error:
            raise IntegrationError(f"cannot parse {read.path}: {error}") from None

    async def transact(self, operations: Sequence[Body]) -> None:
        """Apply all operations on the catalog, or none."""
        await self._put(TXN_PATH, operations)

    async def put_services(self, cluster: str, services: Sequence[KubernetesService]) -> None:
        """Store some of a cluster's Services."""
        await self._put(KUBERNETES_SERVICES_PATH, {"Cluster": cluster, "Services": services})

    async def remove_services(self, cluster: str, keys: Sequence[tuple[str, str]]) -> None:
        """Delete Services by namespace and name."""
        await self._put(KUBERNETES_SERVICES_PATH, {"Cluster": cluster, "Removed": keys})

    async def put_cluster_ips(self, service: str, cluster: str, routes: Sequence[object]) -> None:
        """Replace a cluster's ClusterIP ports that are routed to a service."""
        await self._put(CLUSTER_IPS_PATH, {"Service": service, "Cluster": cluster, "Routes": routes})

    async def update_check(self, id: str, status: str, output: str) -> None:
        """Set the result of a TTL check."""
        await self._put(f"{CHECK_UPDATE_PATH}/{quote(id)}", {"Status": status, "Output": output})

    async def _put(self, path: str, body: object) -> None:
        """Write once, without retries."""
        await self._request("PUT", path, body, {})


@asynccontextmanager
async def connect(api: ApiClient) -> AsyncIterator[Catalog]:
    """Yield a client with the socket and the token of ``api``."""
    connector = aiohttp.UnixConnector(api.endpoint.path, limit=0)
    async with aiohttp.ClientSession(api.endpoint.url, connector=connector, headers=api.credentials) as session:
        yield Catalog(session)


class Watch[T]:
    """The latest result of a blocking query. ``on_change`` is called after it changes, fails or recovers."""

    def __init__(self, catalog: Catalog, read: Read[object], kind: type[T], on_change: Callable[[], None]) -> None:
        self._catalog = catalog
        self._read = read
        self._kind = kind
        self._on_change = on_change
        self.value: T | None = None
        """None until the first result, and while the query fails: nothing is written from stale data."""
        self.error = ""

    async def run(self) -> None:
        """Follow the result forever."""
        index = 0
        backoff = Backoff(0.5, 10.0)
        while True:
            started_at = time.monotonic()
            before = (self.value, self.error)
            try:
                params = {"index": str(index), "wait": f"{WAIT_S}s"} if index else {}
                self.value, latest = await self._catalog.get(self._read, self._kind, **params)
                index = max(latest, 1) if latest >= index else 0
                self.error = ""
                backoff.reset()
            except UserFacingError as error:
                index = 0
                self.value = None
                self.error = str(error)
            if (self.value, self.error) != before:
                self._on_change()
            await asyncio.sleep(backoff.next_s() if self.error else started_at + PAUSE_S - time.monotonic())
