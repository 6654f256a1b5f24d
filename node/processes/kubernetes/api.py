"""A client for the Kubernetes API from inside a pod, and a local copy of a collection that follows its changes.

Source: "Kubernetes API Concepts". A watch reports errors as events inside a 200 response.
"""

import asyncio
import logging
import ssl
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Mapping
from contextlib import aclosing, asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import TypeForm

import msgspec
from yarl import URL

from node.processes.kubernetes.errors import IntegrationError
from node.processes.kubernetes.objects import Fields, Key, Object
from node.processes.kubernetes.pod_settings import pod_variable
from proxy.http_client.client import HttpClient, StreamedResponse, read_body
from proxy.http_client.errors import (
    RequestFailed,
)
from proxy.http_client.policy import Policy
from proxy.net.tls_client import context_trusting
from raftstate.backoff import Backoff
from raftstate.model.values.address import host_port

log = logging.getLogger("lictor.kubernetes")

ACCOUNT = Path("/var/run/secrets/kubernetes.io/serviceaccount")
TIMEOUT_S = 30
WATCH_S = 30
"""The server ends a watch after this long. That is its only sign of life that a load balancer cannot fake."""
SILENCE_S_MAX = 45
"""A watch that has not ended by then has lost its connection. client-go notices that as quickly."""
WATCH_INTERVAL_S_MIN = 1.0
PAGE_SIZE = 500
RESPONSE_BYTES_MAX = PAGE_SIZE * 3 * 1024 * 1024
"""A page of the largest objects that the API server accepts."""
NOT_FOUND = 404
CONFLICT = 409
GONE = 410


class KubernetesError(IntegrationError):
    """A request to the API server failed. ``status`` is the HTTP status, or 0 if there was no usable response."""

    def __init__(self, text: str, status: int = 0) -> None:
        super().__init__(text)
        self.status = status


class _ListMetadata(Fields, frozen=True):
    resource_version: str = ""
    next_page: str = msgspec.field(default="", name="continue")


class _Page(Fields, frozen=True):
    metadata: _ListMetadata
    items: list[msgspec.Raw] | None = None


class _Event(Fields, frozen=True):
    type: str
    object: msgspec.Raw


class _Status(Fields, frozen=True):
    code: int = 0
    message: str = ""


def _decode[T](data: bytes | msgspec.Raw, kind: TypeForm[T]) -> T:
    try:
        return msgspec.json.decode(data, type=kind)
    except (ValueError, RecursionError) as error:
        raise KubernetesError(f"the Kubernetes API server sent an unexpected response: {error}") from None


class Kubernetes:
    """The API server. Every method raises `KubernetesError`."""

    def __init__(self, http: HttpClient, url: URL, tls: ssl.SSLContext, token_file: Path) -> None:
        self._http = http
        self._url = url
        self._policy = Policy(
            tls=tls,
            connect_timeout_s=TIMEOUT_S,
            response_bytes_max=RESPONSE_BYTES_MAX,
            accepts_compression=True,
            follows_redirects=True,
        )
        self._token_file = token_file

    @asynccontextmanager
    async def _exchange(
        self, method: str, path: str, params: Mapping[str, str], body: object = None, timeout_s: float = TIMEOUT_S
    ) -> AsyncIterator[StreamedResponse]:
        try:
            headers = {
                "Authorization": f"Bearer {self._token_file.read_text().strip()}",  # the kubelet rotates it
                "Content-Type": "application/merge-patch+json" if method == "PATCH" else "application/json",
            }
            data = None if body is None else msgspec.json.encode(body)
            url = self._url.join(URL(path)).extend_query(params)
            policy = replace(self._policy, timeout_s=timeout_s)
            async with self._http.stream(method, url, policy, headers, data) as response:
                if response.status >= 300:
                    reason = response.reason
                    if response.content_type == "application/json":
                        reason = _decode(await read_body(response, policy), _Status).message
                    raise KubernetesError(f"Kubernetes rejected {method} {path}: {reason}", response.status)
                yield response
        except (RequestFailed, OSError) as error:
            raise KubernetesError(f"cannot reach the Kubernetes API server: {error}") from None

    async def request[T](self, method: str, path: str, kind: TypeForm[T], body: object = None, **params: str) -> T:
        """Send one request, and decode its response. The body of a PATCH is a JSON merge patch."""
        async with self._exchange(method, path, params, body) as response:
            return _decode(await read_body(response, self._policy), kind)

    async def list_all[K: Object](
        self, path: str, kind: type[K], selectors: Mapping[str, str]
    ) -> tuple[list[K], str]:
        """Return a whole collection, as of this call or later, and its resource version."""
        items: list[K] = []
        params = {**selectors, "limit": str(PAGE_SIZE)}
        while True:
            page = await self.request("GET", path, _Page, None, **params)
            items += (_decode(item, kind) for item in page.items or ())
            if not page.metadata.next_page:
                return items, page.metadata.resource_version
            params["continue"] = page.metadata.next_page

    async def watch[K: Object](
        self, path: str, kind: type[K], selectors: Mapping[str, str], version: str
    ) -> AsyncGenerator[tuple[str, K | Object]]:
        """Yield the type and object of each event after ``version``, until the server ends the watch."""
        params = {
            "watch": "1",
            "allowWatchBookmarks": "1",
            "resourceVersion": version,
            "timeoutSeconds": str(WATCH_S),
        }
        async with self._exchange("GET", path, {**selectors, **params}, timeout_s=SILENCE_S_MAX) as response:
            rest = b""
            async for chunk in response.content.iter_any():  # an event can exceed the limit of `readline`
                *lines, rest = (rest + chunk).split(b"\n")
                for event in (_decode(line, _Event) for line in lines):
                    if event.type == "ERROR":
                        status = _decode(event.object, _Status)
                        raise KubernetesError(f"Kubernetes ended the watch of {path}: {status.message}", status.code)
                    # A bookmark has only a resource version, and null in some required fields.
                    yield event.type, _decode(event.object, Object if event.type == "BOOKMARK" else kind)


@asynccontextmanager
async def in_cluster() -> AsyncIterator[Kubernetes]:
    """Yield a client with the permissions of this pod's service account. Raises UserFacingError."""
    address = host_port(pod_variable("KUBERNETES_SERVICE_HOST"), int(pod_variable("KUBERNETES_SERVICE_PORT")))
    tls = context_trusting(str(ACCOUNT / "ca.crt"))
    async with HttpClient() as http:
        yield Kubernetes(http, URL(f"https://{address}"), tls, ACCOUNT / "token")


class Mirror[K: Object]:
    """A copy of a collection. ``on_change`` gets each object's old and new state, of which one may be None."""

    def __init__(
        self,
        kubernetes: Kubernetes,
        path: str,
        kind: type[K],
        on_change: Callable[[K | None, K | None], None],
        **selectors: str,
    ) -> None:
        self._kubernetes = kubernetes
        self._path = path
        self._kind = kind
        self._selectors = selectors
        self._on_change = on_change
        self.rows: dict[Key, K] = {}
        self.complete = asyncio.Event()
        """Set after the first complete list. Until then, a missing object means nothing."""
        self.error = ""
        """Why the copy may be stale. It keeps its rows meanwhile."""

    async def fetch(self) -> tuple[list[K], str]:
        """Read the collection from the API server, without changing the copy. Raises KubernetesError."""
        return await self._kubernetes.list_all(self._path, self._kind, self._selectors)

    def put(self, key: Key, item: K | None) -> None:
        """Record an object's new state, or its deletion."""
        old = self.rows.pop(key, None)
        if item is not None:
            self.rows[key] = item
        if old != item:
            self._on_change(old, item)

    async def run(self) -> None:
        """Follow the collection forever. After any error it is listed again: a restore invalidates all versions."""
        backoff = Backoff(0.5, 10.0)
        loop = asyncio.get_running_loop()
        while True:
            try:
                items, version = await self.fetch()
                latest = {item.key: item for item in items}
                for key in self.rows.keys() | latest.keys():
                    self.put(key, latest.get(key))
                self.error = ""
                self.complete.set()
                while True:
                    next_watch = loop.time() + WATCH_INTERVAL_S_MIN
                    version = await self._watch(version)
                    backoff.reset()
                    await asyncio.sleep(next_watch - loop.time())
            except KubernetesError as error:
                if error.status != GONE and str(error) != self.error:
                    self.error = str(error)
                    log.warning("%s; retrying", error)
                await asyncio.sleep(backoff.next_s())

    async def _watch(self, version: str) -> str:
        async with aclosing(self._kubernetes.watch(self._path, self._kind, self._selectors, version)) as events:
            async for event, item in events:
                version = item.metadata.resource_version
                if event != "BOOKMARK" and isinstance(item, self._kind):
                    self.put(item.key, None if event == "DELETED" else item)
        return version
