"""A gRPC echo app on the real grpcio: one method of ``test.Echo`` for each kind of call, on bytes."""

import asyncio
import contextlib
import threading
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from typing import Any

import grpc
import grpc.aio

UNARY, DOWN, UP, BOTH, FAIL, HANG = (f"/test.Echo/{name}" for name in ("Unary", "Down", "Up", "Both", "Fail", "Hang"))


class GrpcEcho(grpc.GenericRpcHandler):
    """The app, which prefixes responses with its name. Create it on the event loop that will run it."""

    def __init__(self, name: str = "", streams_max: int = 1000) -> None:
        """``streams_max`` limits the concurrent calls per connection."""
        self.name = name.encode()
        self.calls: Counter[str] = Counter()
        self.metadata: dict[str, str] = {}
        self.cancelled = asyncio.Event()
        """Set when a call of ``Hang`` was cancelled."""
        self.fail: grpc.StatusCode | None = None
        """With what ``Unary`` fails; None: it answers."""
        self.fail_late = False
        """Whether it fails after its initial metadata."""
        options = [("grpc.so_reuseport", 0), ("grpc.max_receive_message_length", -1)]
        self.server = grpc.aio.server(options=[*options, ("grpc.max_concurrent_streams", streams_max)])
        self.server.add_generic_rpc_handlers((self,))
        self.port = self.server.add_insecure_port("127.0.0.1:0")

    async def __aenter__(self) -> GrpcEcho:
        await self.server.start()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.server.stop(0)

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler | None:
        self.calls[details.method] += 1
        self.metadata = dict(details.invocation_metadata)
        if details.method.startswith("/test.Other/"):
            return grpc.unary_unary_rpc_method_handler(self._unary)
        return {
            UNARY: grpc.unary_unary_rpc_method_handler(self._unary),
            DOWN: grpc.unary_stream_rpc_method_handler(self._down),
            UP: grpc.stream_unary_rpc_method_handler(self._up),
            BOTH: grpc.stream_stream_rpc_method_handler(self._both),
            FAIL: grpc.unary_unary_rpc_method_handler(self._fail),
            HANG: grpc.unary_unary_rpc_method_handler(self._hang),
        }.get(details.method)

    async def _unary(self, request: bytes, context: Any) -> bytes:
        if self.fail is not None:
            if self.fail_late:
                await context.send_initial_metadata(())
            await context.abort(self.fail, "as asked")
        context.set_trailing_metadata((("x-trailer", "t"),))
        return self.name + request

    async def _down(self, request: bytes, context: Any) -> AsyncIterator[bytes]:
        for n in range(int(request)):
            yield b"%d" % n

    async def _up(self, requests: AsyncIterator[bytes], context: Any) -> bytes:
        total = 0
        async for request in requests:
            total += len(request)
        return b"%d" % total

    async def _both(self, requests: AsyncIterator[bytes], context: Any) -> AsyncIterator[bytes]:
        async for request in requests:
            yield self.name + request

    async def _fail(self, request: bytes, context: Any) -> bytes:
        await context.abort(grpc.StatusCode.FAILED_PRECONDITION, "not now: ä%")
        return b""

    async def _hang(self, request: bytes, context: Any) -> bytes:
        try:
            await asyncio.Event().wait()
        finally:
            self.cancelled.set()
        return b""


@contextlib.contextmanager
def grpc_echo_in_thread(name: str) -> Iterator[int]:
    """Run an app on an event loop of its own; yields its port."""
    loop, ports = asyncio.new_event_loop(), list[int]()
    started, stop = threading.Event(), asyncio.Event()

    async def serve() -> None:
        async with GrpcEcho(name) as app:
            ports.append(app.port)
            started.set()
            await stop.wait()

    thread = threading.Thread(target=loop.run_until_complete, args=(serve(),))
    thread.start()
    started.wait()
    try:
        yield ports[0]
    finally:
        loop.call_soon_threadsafe(stop.set)
        thread.join()
        loop.close()
