"""The server's end of an RPC connection: dispatches methods by name, with deadlines and a concurrency limit."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import aclosing
from functools import partial
from typing import Any

import msgspec

from node.backend.fairness.scheduler import Work, pause
from node.backend.fairness.usage import Party
from node.backend.rpc.connection import FrameConnection
from node.backend.rpc.frames import (
    REQUEST_BYTES_MAX,
    BadFrame,
    Cancel,
    Credit,
    End,
    Failure,
    Frame,
    Item,
    Pong,
    Request,
    Response,
)
from node.backend.rpc.pacing import CallWindow
from node.errors import BadRequest, Busy, NodeError, TimedOut, UnknownMethod, to_wire
from node.security.tls.contexts import Peer
from node.tasks import Tasks
from raftstate.loop_load import LOOP
from raftstate.metrics import counter
from raftstate.model.values.transfer_limit import TRANSFER_LIMIT_S

log = logging.getLogger("lictor.rpc")

UPLOAD_BYTES_HIGH = 8 * 1024 * 1024
UPLOAD_BYTES_LOW = 7 * 1024 * 1024
"""Watermarks for an upload's buffer: reading pauses above the first and resumes below the second. They are close,
because the sender's kernel closes a connection that is paused for 15 s. An upload with flow control stays below."""
UPLOAD_KEEPALIVE_S = 2.0
CHUNK_OVERHEAD_BYTES = 128
FAILURE_TEXT_MAX = 4096
SUBSCRIPTIONS_FACTOR = 6
"""A connection may have this many times more subscriptions than calls, and as many again that are essential."""

_REQUESTS = counter(
    "lictor_rpc_requests_total", "RPC requests to this server, by method.", "method", consul="consul.rpc.request"
)
_ERRORS = counter(
    "lictor_rpc_errors_total",
    "RPC requests to this server that failed, by error code.",
    "code",
    consul="consul.rpc.request_error",
)


class Upload:
    """A body that arrives in chunks. `pause` and `resume` control reading from its connection."""

    def __init__(self, pause: Callable[[], None], resume: Callable[[], None]) -> None:
        self._chunks: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._bytes = 0
        self._pause = pause
        self._resume = resume
        self._paused = False
        self.on_consumed: Callable[[int], None] = lambda size: None

    def put(self, chunk: bytes | None) -> None:
        """Add the next chunk; None ends the upload."""
        self._chunks.put_nowait(chunk)
        # Each chunk is charged a fixed overhead, because empty chunks use memory too.
        self._bytes += _buffered_size(chunk)
        if not self._paused and self._bytes > UPLOAD_BYTES_HIGH:
            self._paused = True
            self._pause()

    async def read(self) -> AsyncIterator[bytes]:
        """Yield the chunks."""
        while (chunk := await self._chunks.get()) is not None:
            self._bytes -= _buffered_size(chunk)
            if self._paused and self._bytes < UPLOAD_BYTES_LOW:
                self.release()
            self.on_consumed(len(chunk))
            yield chunk

    def release(self) -> None:
        """Resume reading from the connection, if it was paused."""
        if self._paused:
            self._paused = False
            self._resume()


def _buffered_size(chunk: bytes | None) -> int:
    return CHUNK_OVERHEAD_BYTES + len(chunk or b"")


class Call(msgspec.Struct):
    """A request, as passed to a method handler."""

    peer: Peer
    body: bytes
    deadline: float
    """Loop time at which the caller gives up; infinity for a stream."""
    chunks: Upload | None = None
    buffer: asyncio.Lock | None = None
    """Its connection's lock for large responses."""
    holds_buffer: bool = False

    async def reserve_buffer(self) -> None:
        """Before building a large response, wait until the connection has sent the previous one."""
        if self.buffer is not None:
            self.holds_buffer = await self.buffer.acquire()

    def remaining_s(self) -> float:
        """Seconds until the caller gives up."""
        return max(0.0, self.deadline - asyncio.get_running_loop().time())

    def upload(self) -> AsyncIterator[bytes]:
        """Yield the chunks of an upload. Raises BadRequest if the call is not an upload."""
        if self.chunks is None:
            raise BadRequest("this call must be an upload")
        return self.chunks.read()


class Feed:
    """A stream whose source pushes the items. It has no task, because there may be tens of thousands of streams.

    The source sets two callbacks: `on_close`, and `on_writable`, which is called when a slow peer has caught up.
    """

    __slots__ = ("_call_id", "_connection", "on_close", "on_writable")

    def __init__(self, connection: ServerConnection, call_id: int) -> None:
        self._connection = connection
        self._call_id = call_id
        self.on_close: Callable[[], None] = _noop
        self.on_writable: Callable[[], None] = _noop

    @property
    def writable(self) -> bool:
        """Whether the write buffer has room and no earlier item is queued; if not, send nothing now."""
        return self._connection.can_write and not self._connection.is_queued(self._call_id)

    def send(self, body: bytes) -> None:
        """Send one item."""
        self._connection.send(Item(self._call_id, body))

    def closed(self) -> None:
        """Notify the source that the stream has ended, and break the reference cycle with it."""
        on_close = self.on_close
        self.on_close = _noop
        self.on_writable = _noop
        on_close()

    def fail(self, error: NodeError) -> None:
        """End the stream with an error."""
        self._connection.end_feed(self._call_id, error)


class Reply:
    """Sends the response to a call that has no task. Responses to cancelled calls are dropped."""

    __slots__ = ("_call_id", "_connection")

    def __init__(self, connection: ServerConnection, call_id: int) -> None:
        self._connection = connection
        self._call_id = call_id

    def send(self, outcome: bytes | NodeError) -> None:
        """Send the response; call this only once."""
        self._connection.end_direct(self._call_id, outcome)


def _noop() -> None:
    pass


Direct = Callable[["Call", Reply], bool]
"""Starts a call that responds through its Reply. If it returns False, the unary method runs instead."""
Feeding = Callable[["Call", Feed], bool]
"""Starts pushing items. If it returns False, the streaming method runs instead."""
Immediate = Callable[["Call"], bytes]
"""Responds without waiting."""
Unary = Callable[[Call], Awaitable[bytes]]
Streaming = Callable[[Call], AsyncGenerator[bytes, None]]


class Methods:
    """The methods of a server, by name and kind."""

    def __init__(self) -> None:
        self.immediate: dict[str, Immediate] = {}
        self.unary: dict[str, Unary] = {}
        self.streaming: dict[str, Streaming] = {}
        self.feeding: dict[str, Feeding] = {}
        self.direct: dict[str, Direct] = {}
        self.is_essential: dict[str, Callable[[bytes], bool]] = {}

    def add(self, name: str, method: Unary) -> None:
        """Add a unary method."""
        self.unary[name] = method

    def add_immediate(self, name: str, method: Immediate) -> None:
        """Add a method that responds immediately, without a task or timer."""
        self.immediate[name] = method

    def add_direct(self, name: str, method: Direct) -> None:
        """Add the version of a unary method that needs no task."""
        self.direct[name] = method

    def add_feed(self, name: str, method: Feeding, is_essential: Callable[[bytes], bool] = lambda _: False) -> None:
        """Add the version of a streaming method that needs no task. Its calls count as subscriptions.

        ``is_essential`` tells from a request's body whether it may use the reserved subscriptions.
        """
        self.feeding[name] = method
        self.is_essential[name] = is_essential

    def add_stream(self, name: str, method: Streaming) -> None:
        """Add a streaming method."""
        self.streaming[name] = method


class ServerConnection(FrameConnection):
    """A client's connection, with its calls in progress."""

    def __init__(
        self,
        peer: Peer,
        methods: Methods,
        tasks: Tasks,
        *,
        inflight_max: int,
        blocked: Callable[[str], bool],
        on_end: Callable[[ServerConnection], None],
        bytes_max: int = REQUEST_BYTES_MAX,
        paced: bool = False,
    ) -> None:
        super().__init__(peer, bytes_max=bytes_max, blocked=blocked, paced=paced)
        self._methods = methods
        self._tasks = tasks
        self._inflight_max = inflight_max
        self._on_end = on_end
        self._calls: dict[int, asyncio.Task[Any]] = {}
        self._uploads: dict[int, Upload] = {}
        self._stream_windows: dict[int, CallWindow] = {}
        self._feeds: dict[int, Feed] = {}
        self._direct: set[int] = set()
        """Calls without a task that have no response yet."""
        self._queued: dict[int, Request] = {}
        """Subscriptions that have not been started."""
        self._is_in_queue = False
        self._buffer = asyncio.Lock()
        self._subscription_tasks: dict[int, asyncio.Task[Any]] = {}

    def __len__(self) -> int:
        """The number of calls and subscriptions in progress."""
        return len(self._calls) + len(self._direct) + self._subscription_count

    @property
    def _subscription_count(self) -> int:
        return len(self._queued) + len(self._feeds) + len(self._subscription_tasks)

    def frame_received(self, frame: Frame) -> None:
        """Start or cancel a call, add a chunk to its upload, or open the window of its stream."""
        LOOP.requests += 1
        if isinstance(frame, Request):
            self._start_call(frame)
        elif isinstance(frame, Cancel):
            if (task := self._calls.get(frame.call) or self._subscription_tasks.get(frame.call)) is not None:
                task.cancel()
                # A task that is cancelled before its first step does not run `_guard`.
                task.add_done_callback(lambda _: self._calls.pop(frame.call, None))
            elif (feed := self._feeds.pop(frame.call, None)) is not None:
                feed.closed()
            else:
                self._queued.pop(frame.call, None)
                self._direct.discard(frame.call)  # its work continues; the response is dropped
        elif isinstance(frame, (Item, End)):
            self._on_chunk(frame)
        elif isinstance(frame, Credit):
            if (window := self._stream_windows.get(frame.call)) is not None:
                window.acknowledge(frame.size)
        else:
            raise BadFrame(f"a client may not send {type(frame).__name__}")

    def accepts_part(self, call_id: int, incomplete: int) -> bool:
        """See FrameConnection.accepts_part."""
        if incomplete > self._inflight_max:
            raise BadFrame(f"more than {self._inflight_max} requests are incomplete")
        return True

    def _start_call(self, request: Request) -> None:
        call_id = request.call
        if call_id in self._calls or call_id in self._direct or self._is_subscription(call_id):
            raise BadFrame(f"call {request.call} is already in progress")
        _REQUESTS.labels(request.method).add()
        if (immediate := self._methods.immediate.get(request.method)) is not None:
            # Not subject to the limit of calls: a busy agent must still be able to send its heartbeat.
            self._run_immediate(request, immediate)
            return
        if request.method in self._methods.feeding:
            self._queue_subscription(request)
            return
        if len(self._calls) + len(self._direct) >= self._inflight_max:
            self._fail(request.call, Busy(f"{self._inflight_max} calls are in progress: try again in a moment"))
            return
        deadline = self._loop.time() + request.timeout_ms / 1000 if request.timeout_ms else float("inf")
        call = Call(self.peer, request.body, deadline, buffer=self._buffer)
        if request.upload:
            call.chunks = Upload(self.pause_reading, self.resume_reading)
            self._uploads[request.call] = call.chunks
            self._loop.call_later(UPLOAD_KEEPALIVE_S, self._keep_upload_alive, request.call)
            if request.windowed:
                call.chunks.on_consumed = lambda size: self.send(Credit(call_id, size))
                self.send(Credit(call_id, 0))
        direct = None if request.upload else self._methods.direct.get(request.method)
        if direct is not None and self._start_direct(direct, call, request):
            return
        work: Callable[[], Awaitable[None]]
        if (unary := self._methods.unary.get(request.method)) is not None:
            work = partial(self._respond, request.call, unary, call)
        elif (streaming := self._methods.streaming.get(request.method)) is not None:
            work = partial(self._windowed_stream if request.windowed else self._stream, request.call, streaming, call)
        else:
            self._uploads.pop(request.call, None)
            self._fail(request.call, UnknownMethod(f"unknown method {request.method!r}: upgrade this server"))
            return
        self._calls[request.call] = self._tasks.spawn(self._guard(request.call, work))

    def _keep_upload_alive(self, call_id: int) -> None:
        """Show the sender that this server is alive: its pings are queued behind the upload, which may be paused."""
        if call_id in self._uploads and not self.closed:
            self.send(Pong(0))
            self._loop.call_later(UPLOAD_KEEPALIVE_S, self._keep_upload_alive, call_id)

    def _is_subscription(self, call_id: int) -> bool:
        return call_id in self._queued or call_id in self._feeds or call_id in self._subscription_tasks

    def _queue_subscription(self, request: Request) -> None:
        """Queue a subscription. Subscriptions have their own limit, so that they never use up the calls."""
        count = self._subscription_count
        limit = SUBSCRIPTIONS_FACTOR * self._inflight_max
        if count >= limit and (count >= 2 * limit or not self._methods.is_essential[request.method](request.body)):
            advice = "move proxies to other nodes, or raise limits.rpc_inflight_max on the servers"
            self._fail(request.call, Busy(f"this node has reached its limit of {limit:,} subscriptions; {advice}"))
            return
        self._queued[request.call] = request
        if not self._is_in_queue:
            self._is_in_queue = True
            self._tasks.spawn(self._take_turns_subscribing())

    async def _take_turns_subscribing(self) -> None:
        """Starting a subscription runs its query, and thousands of agents may reconnect and send all of theirs."""
        work = Work(Party(self.peer.node, "", "subscribe"))
        work.is_admitted = True
        try:
            await work.run(self._start_subscriptions())
        finally:
            self._is_in_queue = False

    async def _start_subscriptions(self) -> None:
        while self._queued:
            self._start_subscription(self._queued.pop(next(iter(self._queued))))
            await pause()

    def _start_subscription(self, request: Request) -> None:
        call = Call(self.peer, request.body, float("inf"))
        if not self._start_feed(self._methods.feeding[request.method], call, request):
            work = partial(self._stream, request.call, self._methods.streaming[request.method], call)
            task = self._tasks.spawn(self._guard(request.call, work))
            self._subscription_tasks[request.call] = task
            task.add_done_callback(lambda _: self._subscription_tasks.pop(request.call))

    def _run_immediate(self, request: Request, method: Immediate) -> None:
        try:
            body = method(Call(self.peer, request.body, float("inf")))
        except Exception as error:  # noqa: BLE001 - sent to the caller, as in `_guard`
            self._fail(request.call, self._as_node_error(error))
            return
        self.send(Response(request.call, body))

    def _as_node_error(self, error: Exception) -> NodeError:
        """Return the error to respond with; one call's unexpected failure must not affect the others."""
        if isinstance(error, NodeError):
            return error
        log.error("rpc: a call from %s failed", self.peer.node, exc_info=error)
        return NodeError(f"the server failed: {type(error).__name__}; see its log")

    def _start_feed(self, feeding: Feeding, call: Call, request: Request) -> bool:
        feed = Feed(self, request.call)
        self._feeds[request.call] = feed
        try:
            if feeding(call, feed):
                return True
        except Exception as error:  # noqa: BLE001 - sent to the caller, as in `_guard`
            self.end_feed(request.call, self._as_node_error(error))
            return True
        del self._feeds[request.call]
        return False

    def _start_direct(self, direct: Direct, call: Call, request: Request) -> bool:
        self._direct.add(request.call)
        try:
            started = direct(call, Reply(self, request.call))
        except Exception as error:  # noqa: BLE001 - sent to the caller, as in `_guard`
            self.end_direct(request.call, self._as_node_error(error))
            return True
        if not started:
            self._direct.discard(request.call)
        return started

    def end_direct(self, call_id: int, outcome: bytes | NodeError) -> None:
        """Respond to a call without a task, unless it was cancelled."""
        if call_id in self._direct:
            self._direct.remove(call_id)
            if isinstance(outcome, NodeError):
                self._fail(call_id, outcome)
            else:
                self.send(Response(call_id, outcome))

    def end_feed(self, call_id: int, error: NodeError) -> None:
        """End a pushed stream with an error."""
        if (feed := self._feeds.pop(call_id, None)) is not None:
            feed.closed()
            self._fail(call_id, error)

    def resume_writing(self) -> None:
        """Resume the sources of pushed streams."""
        super().resume_writing()
        for feed in tuple(self._feeds.values()):
            if not self.can_write:
                break  # one stream has filled the buffer again; the others follow when it has room
            feed.on_writable()

    def transfer_sent(self, call_id: int) -> None:
        """Resume the source of a pushed stream, after the parts that are being sent now."""
        if call_id in self._feeds:
            self._loop.call_soon(self._resume_feed, call_id)

    def _resume_feed(self, call_id: int) -> None:
        if (feed := self._feeds.get(call_id)) is not None:
            feed.on_writable()

    def _on_chunk(self, frame: Item | End) -> None:
        upload = self._uploads.get(frame.call)
        if upload is not None:  # None: the call has ended before its upload
            upload.put(frame.body if isinstance(frame, Item) else None)

    async def _guard(self, call_id: int, work: Callable[[], Awaitable[None]]) -> None:
        # `work` is called here and not by the caller: a task cancelled before its first step would never await it.
        try:
            await work()
        except TimeoutError:
            self._fail(call_id, TimedOut())
        except Exception as error:  # noqa: BLE001 - sent to the caller
            self._fail(call_id, self._as_node_error(error))
        finally:
            self._calls.pop(call_id, None)
            if (upload := self._uploads.pop(call_id, None)) is not None:
                upload.release()

    async def _respond(self, call_id: int, method: Unary, call: Call) -> None:
        try:
            if call.deadline == float("inf"):
                body = await method(call)
            else:
                async with asyncio.timeout_at(call.deadline):
                    body = await method(call)
            self.send(Response(call_id, body))
            if call.holds_buffer:
                await self.sent(call_id)
                await self.writable()
        finally:
            if call.holds_buffer:
                self._buffer.release()

    async def _windowed_stream(self, call_id: int, method: Streaming, call: Call) -> None:
        window = CallWindow(is_enforced=True)
        self._stream_windows[call_id] = window
        try:
            self.send(Credit(call_id, 0))
            async with asyncio.timeout(TRANSFER_LIMIT_S):  # a frozen reader must not keep a snapshot open forever
                await self._stream(call_id, method, call, window)
        finally:
            del self._stream_windows[call_id]

    async def _stream(self, call_id: int, method: Streaming, call: Call, window: CallWindow | None = None) -> None:
        async with aclosing(method(call)) as items:
            async for body in items:
                if window is not None:
                    await window.reserve(len(body))
                await self.writable()
                self.send(Item(call_id, body))
                await self.sent(call_id)  # a watch then skips the results that a slow link could not carry
        self.send(End(call_id))

    def _fail(self, call_id: int, error: NodeError) -> None:
        code, text, reason, status = to_wire(error)
        _ERRORS.labels(str(code)).add()
        self.send(Failure(call_id, code, text[:FAILURE_TEXT_MAX], reason[:64], status))

    def connection_ended(self, error: BaseException | None) -> None:
        """Cancel all calls."""
        self._queued.clear()
        for task in (*self._calls.values(), *self._subscription_tasks.values()):
            task.cancel()
        feeds = self._feeds
        self._feeds = {}
        for feed in feeds.values():
            feed.closed()
        self._on_end(self)
