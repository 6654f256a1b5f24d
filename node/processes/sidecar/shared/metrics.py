"""``-metrics-addr`` of a shared proxy: the metrics of all its sidecars on one page."""

import socket
from collections.abc import Callable, Mapping

from aiohttp import web

from proxy.telemetry.admin import log, metrics_response
from proxy.telemetry.metrics import Snapshot, labeled

LABEL = "sidecar"


async def serve_metrics(sock: socket.socket, snapshots: Callable[[], Mapping[str, Snapshot]]) -> web.AppRunner:
    """Serve ``/metrics`` until the result is cleaned up. ``snapshots`` returns the metrics by instance."""

    async def metrics(request: web.Request) -> web.Response:
        return metrics_response(labeled(LABEL, snapshots()).render())

    app = web.Application()
    app.add_routes([web.get("/metrics", metrics)])
    runner = web.AppRunner(app, access_log=None, logger=log, shutdown_timeout=1.0)
    await runner.setup()
    await web.SockSite(runner, sock).start()
    return runner
