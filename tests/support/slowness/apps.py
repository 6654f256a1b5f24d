"""Small applications that serve and call HTTP, gRPC and a line-based TCP protocol.

A request is a word and an argument. ``work ID`` does the service's work and calls its upstreams. ``wait SECONDS``
responds after that time, and ``stream SECONDS`` sends events for that long. ``close`` gets no response.
"""

import asyncio
import itertools
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from random import Random
from typing import Any

import aiohttp
import grpc
import grpc.aio
from aiohttp import web

from tests.support.slowness.plan import Service

type Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]
_IDS = itertools.count()
EVENT_INTERVAL_S = 0.5


class App:
    """One instance of a service."""

    def __init__(self, service: Service, number: int, random: Random, failed: set[str]) -> None:
        """``failed`` has the requests whose first attempt has failed, at any instance."""
        self.service = service
        self.number = number
        self.upstreams: dict[str, Upstream] = {}
        self._random = random
        self._failed = failed

    async def work(self) -> None:
        """Serve one request."""
        service = self.service
        while service.is_locked:  # noqa: ASYNC110 - the trial sets a plain field
            await asyncio.sleep(0.25)
        own_s = service.work_s * self._random.lognormvariate(0.0, 0.3)
        await asyncio.sleep(own_s + service.extra_s.get(self.number, 0.0) * self._random.uniform(0.7, 1.3))
        upstreams = [self.upstreams[name] for name, count in service.calls.items() for _ in range(count)]
        if service.fans_out_to:
            await asyncio.gather(*(self.upstreams[service.fans_out_to].send("wait", 0.25) for _ in range(4)))
        if service.is_parallel:
            await asyncio.gather(*(upstream.work() for upstream in upstreams))
        else:
            for upstream in upstreams:
                await upstream.work()

    async def serve(self, stack: AsyncExitStack, port: int) -> None:
        """Listen until the stack is closed."""
        if self.service.protocol == "tcp":
            await listen(stack, port, self._serve_tcp)
        elif self.service.protocol == "http":
            runner = web.ServerRunner(web.Server(self._serve_http, access_log=None), shutdown_timeout=0.1)
            await runner.setup()
            stack.push_async_callback(runner.cleanup)
            await web.TCPSite(runner, "127.0.0.1", port).start()
        else:
            handlers = {
                "Work": grpc.unary_unary_rpc_method_handler(self._grpc_work),
                "Wait": grpc.unary_unary_rpc_method_handler(self._grpc_wait),
                "Stream": grpc.unary_stream_rpc_method_handler(_events),
            }
            server = grpc.aio.server(handlers=[grpc.method_handlers_generic_handler("trial.App", handlers)])
            server.add_insecure_port(f"127.0.0.1:{port}")
            await server.start()
            stack.push_async_callback(server.stop, 0)

    async def _serve_tcp(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        while line := await reader.readline():
            word, argument = line.split()
            if word != b"close":
                await (self.work() if word == b"work" else asyncio.sleep(float(argument)))
                writer.write(b"ok\n")

    async def _serve_http(self, request: web.BaseRequest) -> web.StreamResponse:
        _, word, argument = request.path.split("/")
        if word == "stream":
            response = web.StreamResponse()
            await response.prepare(request)
            with suppress(ConnectionError):
                async for event in _events(argument.encode(), None):
                    await response.write(event)
            return response
        if word == "work" and self.service.fails_after_s and argument not in self._failed:
            self._failed.add(argument)
            await asyncio.sleep(self.service.fails_after_s)
            return web.Response(status=503)
        await (self.work() if word == "work" else asyncio.sleep(float(argument)))
        return web.Response(text="ok")

    async def _grpc_work(self, request: bytes, context: Any) -> bytes:
        await self.work()
        return b"ok"

    async def _grpc_wait(self, request: bytes, context: Any) -> bytes:
        return await asyncio.sleep(float(request), b"ok")


async def _events(seconds: bytes, context: Any) -> AsyncIterator[bytes]:
    for _ in range(int(float(seconds) / EVENT_INTERVAL_S)):
        yield b"event\n"
        await asyncio.sleep(EVENT_INTERVAL_S)


async def listen(stack: AsyncExitStack, port: int, serve: Callable[..., Awaitable[None]]) -> None:
    """Serve TCP connections until the stack is closed."""

    async def serve_and_close(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        stack.callback(writer.transport.abort)
        with suppress(ConnectionError):
            await serve(reader, writer)
        writer.close()

    server = await asyncio.start_server(serve_and_close, "127.0.0.1", port)
    stack.callback(server.close)


async def delay_connections(stack: AsyncExitStack, port: int, target: int, service: Service) -> None:
    """Relay connections, and delay what is sent to ``target`` by the service's ``network_s``."""

    async def pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, delays: bool) -> None:
        loop = asyncio.get_running_loop()
        due = 0.0
        while data := await reader.read(65536):
            if delays and (service.network_s or due > loop.time() - 0.1):
                due = max(due + 0.002, loop.time() + service.network_s)  # the order must not change
                loop.call_at(due, lambda data=data: writer.is_closing() or writer.write(data))  # type: ignore[misc]
            elif not writer.is_closing():
                writer.write(data)
        writer.close()

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", target)
        await asyncio.gather(pump(reader, far_writer, delays=True), pump(far_reader, writer, delays=False))

    await listen(stack, port, relay)


class Upstream:
    """An application's client for one upstream."""

    def __init__(self, caller: Service, protocol: str, port: int, stack: AsyncExitStack) -> None:
        self._caller = caller
        self._protocol = protocol
        self._port = port
        self._slots = asyncio.Semaphore(caller.pool_size)
        self._idle: list[Connection] = []
        if protocol == "http":
            self._http = aiohttp.ClientSession(f"http://127.0.0.1:{port}", connector=aiohttp.TCPConnector(limit=0))
            stack.push_async_callback(self._http.close)
        elif protocol == "grpc":
            self._channel = grpc.aio.insecure_channel(f"127.0.0.1:{port}")
            stack.push_async_callback(self._channel.close)

    async def work(self) -> None:
        """Make an ordinary call. Over TCP, it waits for a connection of the pool."""
        if self._protocol != "tcp":
            await self.send("work", next(_IDS))
            return
        async with self._slots:
            await self.send("work", next(_IDS))

    async def send(self, word: str, argument: float) -> None:
        """Make a call, and read its whole response."""
        method = f"/trial.App/{word.title()}"
        if self._protocol == "http":
            async with self._http.get(f"/{word}/{argument}", raise_for_status=True) as response:
                await response.read()
        elif self._protocol == "tcp":
            await self._send_line(f"{word} {argument}\n".encode())
        elif word == "stream":
            async for _ in self._channel.unary_stream(method)(str(argument).encode()):
                pass
        else:
            await self._channel.unary_unary(method)(str(argument).encode())

    async def _send_line(self, line: bytes) -> None:
        reader, writer = self._idle.pop(0) if self._idle else await asyncio.open_connection("127.0.0.1", self._port)
        writer.write(line)
        await reader.readexactly(3)
        if self._caller.closes_statements:
            writer.write(b"close 1\n")
        self._idle.append((reader, writer))
