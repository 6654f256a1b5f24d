"""``/v1/agent/monitor``: streams the log of the agent, or of one of its sidecars and gateways."""

import asyncio
import logging
from typing import override

from aiohttp import web

from node.api.http.requests.context import AGENT_READ, Context, Routes
from node.api.http.requests.errors import BadRequest, NotFound
from node.host.logs import attached_handler, recent_logs
from proxy.logs.formats import JsonFormatter, escape_unprintable
from raftstate.model.values.times import format_time

routes = Routes("monitor", read=AGENT_READ)
LEVELS = {
    "trace": logging.DEBUG,
    "debug": logging.DEBUG,
    "info": logging.INFO,
    "warn": logging.WARNING,
    "err": logging.ERROR,
    "error": logging.ERROR,
}
LINES_MAX = 512
"""Maximum number of lines buffered for a slow reader. Beyond it, the oldest are dropped."""
IDLE_CHECK_S = 10.0
"""How often an idle stream checks whether its reader is still connected."""
PROXY_POLL_S = 0.25


class ConsulFormatter(logging.Formatter):
    """``TIME [LEVEL] module: message``, as clients of Consul's log expect it."""

    @override
    def format(self, record: logging.LogRecord) -> str:
        level = {"WARNING": "WARN", "CRITICAL": "ERROR"}.get(record.levelname, record.levelname)
        at = format_time(record.created, "milliseconds")
        return f"{at} [{level}] {record.name}: {escape_unprintable(record.getMessage())}"


class LineQueue(logging.Handler):
    """Queues log lines, which may come from any thread, for one reader."""

    def __init__(self, level: int, formatter: logging.Formatter) -> None:
        super().__init__(level)
        self.lines: asyncio.Queue[str] = asyncio.Queue(LINES_MAX)
        self._loop = asyncio.get_running_loop()
        self.setFormatter(formatter)

    @override
    def emit(self, record: logging.LogRecord) -> None:
        text = self.format(record)
        self._loop.call_soon_threadsafe(self._put, text)

    def _put(self, text: str) -> None:
        if self.lines.full():
            self.lines.get_nowait()
        self.lines.put_nowait(text)


@routes.add("GET", "/v1/agent/monitor", response=bytes, streams=True)
async def monitor(ctx: Context, request: web.Request) -> web.StreamResponse:
    """Stream the agent's log. ``?loglevel=`` sets the minimum level, and ``?logjson`` selects JSON lines.

    ``?recent=N`` starts with the last N lines, and ``?follow=false`` returns only those. ``?proxy=`` selects the
    log of a sidecar or gateway on this node, by its service or instance.
    """
    level = request.query.get("loglevel", "info").lower()
    if level not in LEVELS:
        raise BadRequest(f"Unknown log level: {level[:20]}")
    as_json = "logjson" in request.query and request.query["logjson"] != "false"
    count = request.query.get("recent", "0")
    if not count.isdecimal() or len(count) > 6:
        raise BadRequest(f"recent must be a number of lines, not {count[:20]!r}")
    formatter = JsonFormatter() if as_json else ConsulFormatter()
    if name := request.query.get("proxy"):
        return await _proxy_log(ctx, request, name, LEVELS[level], int(count), formatter)
    history = "".join(f"{formatter.format(item)}\n" for item in recent_logs.latest(LEVELS[level], int(count)))
    if request.query.get("follow", "true") == "false":
        return web.Response(text=history)
    queue = LineQueue(LEVELS[level], formatter)
    response = web.StreamResponse(headers={"Content-Type": "text/plain; charset=utf-8"})
    with attached_handler(queue):
        await response.prepare(request)
        await response.write(history.encode())
        while request.transport is not None and not request.transport.is_closing():
            try:
                async with asyncio.timeout(IDLE_CHECK_S):
                    line = await queue.lines.get()
            except TimeoutError:
                continue
            await response.write((line + "\n").encode())
    return response


async def _proxy_log(
    ctx: Context, request: web.Request, name: str, level: int, count: int, formatter: logging.Formatter
) -> web.StreamResponse:
    """Respond with the last ``count`` lines of the proxies that ``name`` selects, and optionally follow them."""
    logs = ctx.agent.streams.logs

    def readable() -> list[tuple[str, str]]:
        return [proxy for proxy in logs.proxies(name) if ctx.may_read("service", proxy[0])]

    def text(records: list[logging.LogRecord]) -> str:
        return "".join(f"{formatter.format(record)}\n" for record in records)

    if not readable():
        raise NotFound(
            f"the agent on {ctx.agent.options.node} has no log of a sidecar or gateway {name[:80]!r}. Run this on "
            "its host (see lictor sidecars), with a token that can read it. Envoy sends none"
        )
    records = logs.records(readable(), level)
    after = logs.last_number
    history = text(records[max(0, len(records) - count) :])
    if request.query.get("follow", "true") == "false":
        return web.Response(text=history)
    response = web.StreamResponse(headers={"Content-Type": "text/plain; charset=utf-8"})
    await response.prepare(request)
    await response.write(history.encode())
    while request.transport is not None and not request.transport.is_closing():
        await asyncio.sleep(PROXY_POLL_S)
        records = logs.records(readable(), level, after)
        after = logs.last_number
        if records:
            await response.write(text(records).encode())
    return response
