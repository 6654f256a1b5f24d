"""The client for the Consul agent configured in ``consul_fallback``."""

import asyncio
import logging
import math
import ssl
import time
from collections.abc import Mapping
from dataclasses import replace
from typing import Any
from urllib.parse import quote, urlencode

import msgspec
from yarl import URL

from node.backend.acl.tokens import ANONYMOUS_NAME
from node.backend.interface import ReadMode
from node.config.settings import ConsulFallbackSettings
from node.errors import NodeError, NoPath, PkiError, Refused, UnknownOutcome, reason_of
from node.multicluster.consul_fallback import FORWARDED_HEADER
from node.tasks import Tasks
from proxy.http_client.client import HttpClient, HttpResponse
from proxy.http_client.errors import (
    InvalidRequest,
    NotSent,
    RequestFailed,
    TimedOut,
    TooLarge,
    UntrustedCertificate,
)
from proxy.http_client.policy import Policy
from proxy.net.tls_client import context_trusting
from raftstate.model.rows.catalog import InstanceHealth, Node
from raftstate.model.wire import Wire

log = logging.getLogger("lictor.federation")

CONNECT_TIMEOUT_S = 2.0
LOOKUP_TIMEOUT_S = 3.0
DATACENTERS_TTL_S = 5.0
RESPONSE_BYTES_MAX = 64 * 1024 * 1024


class _QueryDns(Wire, frozen=True):
    ttl: str = ""


class ExecutedQuery(Wire, frozen=True):
    """The result of a prepared query."""

    service: str
    datacenter: str
    nodes: tuple[InstanceHealth, ...] = ()
    dns: _QueryDns = _QueryDns()


class _NodeServices(Wire, frozen=True):
    node: Node


class ConsulFallback:
    """One node's connections to the Consul agent. Raises PkiError if the TLS files are unusable."""

    def __init__(self, settings: ConsulFallbackSettings, datacenter: str, *, acl_enabled: bool) -> None:
        self._address = settings.address
        self._own = datacenter.lower()
        self._policy = Policy(
            tls=_tls_context(settings),
            server_name=settings.server_name,
            connect_timeout_s=CONNECT_TIMEOUT_S,
            response_bytes_max=RESPONSE_BYTES_MAX,
            repeats_writes=False,  # in Consul's API, many are not idempotent
        )
        # With ACLs, a request without a token must not gain the permissions of the Consul agent's default token.
        self._default_token = ANONYMOUS_NAME if acl_enabled else ""
        self._http = HttpClient({FORWARDED_HEADER: "1"}, connections_max=0)
        self._datacenters: list[str] | None = None
        self._listed_at = -math.inf
        self._list_error = ""
        self._listing: asyncio.Task[Any] | None = None
        self._tasks = Tasks("consul fallback")

    async def close(self) -> None:
        """Close all connections."""
        await self._tasks.close()
        await self._http.close()

    async def datacenters(self) -> list[str]:
        """Return Consul's other datacenters, nearest first. While it is unreachable, return the last known ones."""
        if time.monotonic() > self._listed_at + DATACENTERS_TTL_S and (self._listing is None or self._listing.done()):
            self._listing = self._tasks.spawn(self._list_datacenters())
        if self._listing is not None and not self._listing.done():
            # After a failure, callers do not wait for another timeout.
            await asyncio.wait({self._listing}, timeout=0 if self._list_error else None)
        return self._datacenters or []

    async def _list_datacenters(self) -> None:
        try:
            names = await self._get("", "/v1/catalog/datacenters", "", list[str])
            self._datacenters = [name for name in names or () if name.lower() != self._own]
            self._list_error = ""
        except NodeError as error:
            if not self._list_error:
                log.warning("consul_fallback: cannot list the datacenters: %s", error)
            self._list_error = str(error)
        self._listed_at = time.monotonic()

    async def errors(self) -> dict[str, str]:
        """Check the agent and its datacenters now. Return the errors by datacenter; the agent's key is empty."""
        await self._list_datacenters()
        return {"": self._list_error} if self._list_error else await self._leader_errors(self._datacenters or [])

    async def _leader_errors(self, names: list[str]) -> dict[str, str]:
        async def error_of(name: str) -> str:
            try:
                return "" if await self._get(name, "/v1/status/leader", "", str) else "it has no leader"
            except NodeError as error:
                return str(error)

        errors = await asyncio.gather(*map(error_of, names))
        return {name: error for name, error in zip(names, errors, strict=True) if error}

    async def find(self, datacenter: str) -> str:
        """Return Consul's spelling of a datacenter's name. Raises NoPath if it has no such datacenter."""
        for name in await self.datacenters():
            if name.lower() == datacenter.lower():
                return name
        if self._list_error:
            raise NoPath.unreachable(datacenter[:80], self._list_error)
        raise NoPath.unknown(datacenter, f"it is not federated, and Consul at {self._address} does not list it")

    async def request(
        self, datacenter: str, method: str, target: str, headers: Mapping[str, str], body: bytes, timeout_s: float
    ) -> HttpResponse:
        """Send a request once. ``target``: its encoded path and query. Raises NoPath, UnknownOutcome for a write."""
        url = URL(self._address + target, encoded=True)
        policy = replace(self._policy, timeout_s=timeout_s)
        try:
            return await self._http.request(method, url, policy, headers, body or None)
        except TooLarge:
            raise Refused(f"Consul's response exceeds {RESPONSE_BYTES_MAX} bytes", http_status=502) from None
        except RequestFailed as error:
            cause = f"the Consul agent at {self._address} {self._describe(error)}; check consul_fallback"
            maybe_sent = not isinstance(error, NotSent)
        if maybe_sent and method != "GET":
            raise UnknownOutcome(f"datacenter {datacenter}: the outcome of this write is unknown: {cause}")
        raise NoPath.unreachable(datacenter, cause) if datacenter else NodeError(cause)

    def _describe(self, error: RequestFailed) -> str:
        match error:
            case UntrustedCertificate():
                return f"cannot be reached: {error} (ca_file or server_name may be wrong)"
            case NotSent() | InvalidRequest():
                return f"cannot be reached: {error}"
            case TimedOut():
                return str(error)
        hint = "each request in flight counts toward its limits.http_max_conns_per_client"
        if self._policy.tls is not None:
            hint += "; if it sets verify_incoming, cert_file must be from a CA that it trusts"
        return f"closed the connection or sent an invalid response ({hint})"

    def token_header(self, token: str) -> dict[str, str]:
        """Return the header with which a caller's token is sent."""
        return {"X-Consul-Token": secret} if (secret := token or self._default_token) else {}

    async def instances(
        self, datacenter: str, service: str, token: str, *, kind: str = "service", mode: ReadMode = "stale"
    ) -> list[InstanceHealth]:
        """Return a service's instances. ``kind``: ``service``, ``connect`` or ``ingress``. Raises NodeError."""
        path = f"/v1/health/{kind}/{quote(service, safe='')}"
        return await self._get(datacenter, path, token, list[InstanceHealth], mode) or []

    async def node(self, datacenter: str, name: str, token: str) -> Node | None:
        """Return a node. Raises NodeError."""
        found = await self._get(datacenter, f"/v1/catalog/node/{quote(name, safe='')}", token, _NodeServices, "stale")
        return None if found is None else found.node

    async def execute(self, datacenter: str, name: str, token: str) -> ExecutedQuery | None:
        """Run one of the datacenter's prepared queries; return None if there is no such query. Raises NodeError."""
        return await self._get(datacenter, f"/v1/query/{quote(name, safe='')}/execute", token, ExecutedQuery, "stale")

    async def _get[T](
        self, datacenter: str, path: str, token: str, kind: type[T], mode: ReadMode = "default"
    ) -> T | None:
        query = ({"dc": datacenter} if datacenter else {}) | ({} if mode == "default" else {mode: ""})
        target = f"{path}?{urlencode(query)}"
        headers = self.token_header(token)
        response = await self.request(datacenter, "GET", target, headers, b"", LOOKUP_TIMEOUT_S)
        # Consul 1.7 responds with 500 if the query does not exist in a remote datacenter.
        if (response.status == 404 and datacenter) or (
            response.status == 500 and b"Query not found" in response.body
        ):
            return None
        if response.status != 200:
            text = response.body[:200].decode(errors="replace").strip()
            raise NodeError(f"the Consul agent at {self._address} responded with status {response.status}: {text!r}")
        try:
            value = _normalized(msgspec.json.decode(response.body))
            return None if value is None else msgspec.convert(value, kind)
        except (ValueError, RecursionError) as error:
            raise NodeError(f"{self._address}{path} did not respond as a Consul agent does: {error}") from None


def _normalized(value: Any) -> Any:
    """Return Consul's JSON in the form of the catalog's rows: without nulls, and with each instance's node name."""
    if isinstance(value, list):
        return [_normalized(item) for item in value]
    if not isinstance(value, dict):
        return value
    row = {key: _normalized(item) for key, item in value.items() if item is not None}
    if isinstance(node := row.get("Node"), dict) and isinstance(service := row.get("Service"), dict):
        service["Node"] = node.get("Node")
        service["ConnectNative"] = service.get("Connect") == {"Native": True}
        if not service.get("Kind"):
            service.pop("Proxy", None)
    return row


def _tls_context(settings: ConsulFallbackSettings) -> ssl.SSLContext | None:
    if not settings.address.startswith("https:"):
        return None
    try:
        files = f"ca_file {settings.ca_file}"
        context = context_trusting(settings.ca_file)
        if settings.cert_file:
            files = f"cert_file {settings.cert_file} with key_file {settings.key_file or settings.cert_file}"
            context.load_cert_chain(settings.cert_file, settings.key_file or None, password="")
    except OSError as error:
        raise PkiError(f"consul_fallback: cannot load {files}: {reason_of(error)}") from None
    return context
