"""The admin endpoint on loopback: the proxy's state and its Prometheus metrics. It never exposes a private key.

GET /ready, /stats, /metrics, /config_dump, /clusters; POST /drain[?timeout_s=N].
"""

import asyncio
import logging
import socket
from collections.abc import Awaitable, Callable
from typing import Protocol

import msgspec
from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from proxy.config.configuration import Configuration
from raftstate.model.proxy.sidecar import SidecarUpstream
from raftstate.model.values.address import partition_address
from raftstate.model.wire import to_json

log = logging.getLogger("lictor.proxy.admin")


def _is_internal_error(record: logging.LogRecord) -> bool:
    """Whether an error was caused by something other than a malformed request."""
    error = record.exc_info[1] if record.exc_info else None
    return not isinstance(error, HttpProcessingError)


log.addFilter(_is_internal_error)
DRAIN_TIMEOUT_S = 30.0
PAGES = {
    "GET /ready": "200 when ready to accept and make calls, otherwise 503 with the reason",
    "GET /stats": "all metrics, as JSON",
    "GET /metrics": "all metrics, in Prometheus format",
    "GET /clusters": "the upstreams, with the state of each instance",
    "GET /config_dump": "the configuration from the agent, without keys",
    "POST /drain?timeout_s=N": f"stop accepting calls; exit when active ones end, or after {DRAIN_TIMEOUT_S:g} s",
}
_LOOPBACK = frozenset({"127.0.0.1", "localhost", "::1"})
REDACTED = "<redacted>"


def without_keys(upstream: SidecarUpstream) -> SidecarUpstream:
    """Return an upstream for display, without the private keys of a gateway listener's certificates."""
    listener = upstream.listener
    if listener is None or listener.tls is None:
        return upstream
    redacted = tuple(
        certificate if certificate.from_files else msgspec.structs.replace(certificate, private_key=REDACTED)
        for certificate in listener.tls.certificates
    )
    tls = msgspec.structs.replace(listener.tls, certificates=redacted)
    return msgspec.structs.replace(upstream, listener=msgspec.structs.replace(listener, tls=tls))


class AdminTarget(Protocol):
    """The proxy that the endpoint describes: one in this process, or a group of worker processes."""

    config: Configuration

    @property
    def draining(self) -> bool:
        """Whether the proxy is draining."""
        ...

    @property
    def ready(self) -> bool:
        """Whether the proxy can accept and make calls."""
        ...

    async def stats(self) -> dict[str, object]:
        """Return all metrics as built-in types."""
        ...

    async def metrics_text(self) -> str:
        """Return all metrics as Prometheus text."""
        ...

    async def cluster_list(self) -> list[dict[str, object]]:
        """Return the upstreams with their instances."""
        ...

    def start_drain(self, timeout_s: float) -> None:
        """Start draining."""
        ...


class AdminServer:
    """Serves a proxy's admin endpoint, and its metrics for other hosts, on sockets that are already bound."""

    def __init__(self, admin: socket.socket | None, metrics: socket.socket | None, sidecar: AdminTarget) -> None:
        self.port: int = admin.getsockname()[1] if admin is not None else 0
        self._admin, self._metrics_only = admin, metrics
        self._sidecar = sidecar
        self._runners: list[web.AppRunner] = []

    async def start(self) -> None:
        """Start serving."""
        if self._metrics_only is not None:
            metrics = web.Application()
            metrics.add_routes([web.get("/metrics", self._metrics)])
            await self._serve(metrics, self._metrics_only)
        if self._admin is None:
            return
        app = web.Application(middlewares=[_only_loopback_names])
        app.add_routes(
            [
                web.get("/", self._index),
                web.get("/ready", self._ready),
                web.get("/stats", self._stats),
                web.get("/metrics", self._metrics),
                web.get("/config_dump", self._config_dump),
                web.get("/clusters", self._clusters),
                web.post("/drain", self._drain),
            ]
        )
        await self._serve(app, self._admin)

    async def _serve(self, app: web.Application, sock: socket.socket) -> None:
        runner = web.AppRunner(app, access_log=None, logger=log, shutdown_timeout=1.0)
        self._runners.append(runner)
        await runner.setup()
        await web.SockSite(runner, sock).start()

    async def close(self) -> None:
        """Stop serving. Idempotent."""
        runners, self._runners = self._runners, []
        for runner in runners:
            await runner.cleanup()
        for sock in (self._admin, self._metrics_only):
            if sock is not None:
                sock.close()

    async def _index(self, request: web.Request) -> web.Response:
        return web.Response(text="".join(f"{page:<26}{what}\n" for page, what in PAGES.items()))

    async def _ready(self, request: web.Request) -> web.Response:
        sidecar = self._sidecar
        if sidecar.ready:
            return web.Response(text="ready\n")
        reason = "draining" if sidecar.draining else "awaiting " + (", ".join(sidecar.config.missing()) or "start")
        return web.Response(status=503, text=reason + "\n")

    async def _stats(self, request: web.Request) -> web.Response:
        return _json({**await self._sidecar.stats(), "tasks": len(asyncio.all_tasks())})

    async def _metrics(self, request: web.Request) -> web.Response:
        return metrics_response(await self._sidecar.metrics_text())

    async def _clusters(self, request: web.Request) -> web.Response:
        return _json(await self._sidecar.cluster_list())

    async def _config_dump(self, request: web.Request) -> web.Response:
        config = self._sidecar.config
        leaf = msgspec.structs.replace(config.leaf, private_key_pem=REDACTED) if config.leaf else None
        return _json(
            {
                "version": config.version,
                "self": config.self,
                "leaf": leaf,
                "roots": config.roots,
                "intentions": config.intentions,
                "default_allow": config.default_allow,
                "revocations": config.revocations,
                "upstreams": [without_keys(upstream) for upstream in config.upstreams],
            }
        )

    async def _drain(self, request: web.Request) -> web.Response:
        try:
            timeout_s = float(request.query.get("timeout_s", DRAIN_TIMEOUT_S))
        except ValueError:
            return web.Response(status=400, text="timeout_s must be a number of seconds\n")
        if not 0 <= timeout_s <= 3600:
            return web.Response(status=400, text="timeout_s must be between 0 and 3600\n")
        self._sidecar.start_drain(timeout_s)
        return web.Response(text="draining\n")


@web.middleware
async def _only_loopback_names(
    request: web.Request, handler: Callable[[web.Request], Awaitable[web.StreamResponse]]
) -> web.StreamResponse:
    """Accept only loopback hostnames, to prevent DNS rebinding by a web page whose name resolves to loopback."""
    name = partition_address(request.host)[0]
    if name not in _LOOPBACK or "Origin" in request.headers:
        return web.Response(status=403, text="the admin endpoint accepts only loopback hostnames\n")
    return await handler(request)


def metrics_response(text: str) -> web.Response:
    """Return Prometheus text as a response."""
    return web.Response(body=text.encode(), headers={"Content-Type": "text/plain; version=0.0.4; charset=utf-8"})


def _json(value: object) -> web.Response:
    return web.Response(body=to_json(value) + b"\n", content_type="application/json")
