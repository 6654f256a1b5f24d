"""The server's end of an RPC connection: dispatches methods by name, with deadlines and a concurrency limit."""

import asyncio
import logging
import math
from collections.abc import Callable
from contextlib import aclosing
from typing import Any, override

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
from node.backend.rpc.methods import Call, Feed, Feeding, Immediate, Methods, Streaming, Upload
from node.backend.rpc.pacing import CallWindow
from node.errors import Busy, NodeError, TimedOut, UnknownMethod, to_wire
from node.security.tls.contexts import Peer
from node.tasks import Tasks
from raftstate.loop_load import LOOP
from raftstate.metrics import counter
from raftstate.model.values.transfer_limit import TRANSFER_LIMIT_S
from raftstate.timeouts import Timeouts

log = logging.getLogger("lictor.rpc")

UPLOAD_KEEPALIVE_S = 2.0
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
        self._timeouts: Timeouts[int] = Timeouts(self._loop)
        self._queued: dict[int, Request] = {}
        """Subscriptions that have not been started."""
        self._is_in_queue = False
        self._buffer = asyncio.Lock()
        self._subscription_tasks: dict[int, asyncio.Task[Any]] = {}

    def __len__(self) -> int:
        """The number of calls and subscriptions in progress."""
        return len(self._calls) + self._subscription_count

    @property
    def _subscription_count(self) -> int:
        return len(self._queued) + len(self._feeds) + len(self._subscription_tasks)

    @override
    def frame_received(self, frame: Frame) -> None:
        """Start or cancel a call, add a chunk to its upload, or open the window of its stream."""
        LOOP.requests += 1
        if isinstance(frame, Request):
            self._start_call(frame)
        elif isinstance(frame, Cancel):
            self._cancel(frame.call)
        elif isinstance(frame, (Item, End)):
            self._on_chunk(frame)
        elif isinstance(frame, Credit):
            if (window := self._stream_windows.get(frame.call)) is not None:
                window.acknowledge(frame.size)
        else:
            raise BadFrame(f"a client may not send {type(frame).__name__}")

    def _cancel(self, call_id: int) -> None:
        if (task := self._calls.get(call_id)) is not None:
            self._timeouts.cancel(call_id)
            task.cancel()
            # A task that is cancelled before its first step does not run `_serve`.
            task.add_done_callback(lambda _: self._end_call(call_id))
        elif call_id in self._subscription_tasks:
            self._subscription_tasks[call_id].cancel()
        elif call_id in self._feeds:
            self._feeds.pop(call_id).closed()
        else:
            self._queued.pop(call_id, None)

    @override
    def accepts_part(self, call_id: int, incomplete: int) -> bool:
        """See FrameConnection.accepts_part."""
        if incomplete > self._inflight_max:
            raise BadFrame(f"more than {self._inflight_max} requests are incomplete")
        return True

    def _start_call(self, request: Request) -> None:
        call_id = request.call
        if call_id in self._calls or self._is_subscription(call_id):
            raise BadFrame(f"call {request.call} is already in progress")
        _REQUESTS.labels(request.method).add()
        if (immediate := self._methods.immediate.get(request.method)) is not None:
            # Not subject to the limit of calls: a busy agent must still be able to send its heartbeat.
            self._run_immediate(request, immediate)
            return
        if request.method in self._methods.feeding:
            self._queue_subscription(request)
            return
        if len(self._calls) >= self._inflight_max:
            self._fail(request.call, Busy(f"{self._inflight_max} calls are in progress: try again in a moment"))
            return
        call = Call(self.peer, request.body, math.inf, buffer=self._buffer)
        if request.timeout_ms:
            timeout_s = request.timeout_ms / 1000
            call.deadline = self._loop.time() + timeout_s
            if request.method in self._methods.unary:
                self._timeouts.start(call_id, timeout_s, self._time_out)
        if request.upload:
            call.chunks = self._start_upload(request)
        self._calls[call_id] = self._tasks.hold(self._loop.create_task(self._serve(request, call)))

    def _time_out(self, call_id: int) -> None:
        self._fail(call_id, TimedOut())
        self._cancel(call_id)

    def _end_call(self, call_id: int) -> None:
        if (task := self._calls.pop(call_id, None)) is not None:
            self._tasks.release(task)
        self._timeouts.cancel(call_id)
        if call_id in self._uploads:
            self._uploads.pop(call_id).release()

    def _start_upload(self, request: Request) -> Upload:
        call_id = request.call
        upload = Upload(self.pause_reading, self.resume_reading)
        self._uploads[call_id] = upload
        self._loop.call_later(UPLOAD_KEEPALIVE_S, self._keep_upload_alive, call_id)
        if request.windowed:
            upload.on_consumed = lambda size: self.send(Credit(call_id, size))
            self.send(Credit(call_id, 0))
        return upload

    def _keep_upload_alive(self, call_id: int) -> None:
        """Show the sender that this server is alive: its pings are queued behind the upload, which may be paused."""
        if call_id in self._uploads and not self.closed:
            self.send(Pong(0))
            self._loop.call_later(UPLOAD_KEEPALIVE_S, self._keep_upload_alive, call_id)

    def _is_subscription(self, call_id: int) -> bool:
        return call_id in self._queued or call_id in self._feeds or call_id in self._subscription_tasks

    def _queue_subscription(self, request: Request) -> None:
        """Queue a subscription. Subscriptions have their own limit, so that they never use up the calls."""
        limit = SUBSCRIPTIONS_FACTOR * self._inflight_max
        if not self._has_room_for(request, limit):
            advice = "move proxies to other nodes, or raise limits.rpc_inflight_max on the servers"
            self._fail(request.call, Busy(f"this node has reached its limit of {limit:,} subscriptions; {advice}"))
            return
        self._queued[request.call] = request
        if not self._is_in_queue:
            self._is_in_queue = True
            self._tasks.spawn(self._take_turns_subscribing())

    def _has_room_for(self, subscription: Request, limit: int) -> bool:
        count = self._subscription_count
        if count < limit:
            return True
        return count < 2 * limit and self._methods.is_essential[subscription.method](subscription.body)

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
            oldest = next(iter(self._queued))
            self._start_subscription(self._queued.pop(oldest))
            await pause()

    def _start_subscription(self, request: Request) -> None:
        call = Call(self.peer, request.body, math.inf)
        if not self._start_feed(self._methods.feeding[request.method], call, request):
            task = self._tasks.spawn(self._serve(request, call))
            self._subscription_tasks[request.call] = task
            task.add_done_callback(lambda _: self._subscription_tasks.pop(request.call))

    def _run_immediate(self, request: Request, method: Immediate) -> None:
        try:
            body = method(Call(self.peer, request.body, math.inf))
        except Exception as error:  # noqa: BLE001 - sent to the caller, as in `_serve`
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
        except Exception as error:  # noqa: BLE001 - sent to the caller, as in `_serve`
            self.end_feed(request.call, self._as_node_error(error))
            return True
        del self._feeds[request.call]
        return False

    def end_feed(self, call_id: int, error: NodeError) -> None:
        """End a pushed stream with an error."""
        if (feed := self._feeds.pop(call_id, None)) is not None:
            feed.closed()
            self._fail(call_id, error)

    @override
    def resume_writing(self) -> None:
        """Resume the sources of pushed streams."""
        super().resume_writing()
        for feed in tuple(self._feeds.values()):
            if not self.can_write:
                break  # one stream has filled the buffer again; the others follow when it has room
            feed.on_writable()

    @override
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

    async def _serve(self, request: Request, call: Call) -> None:
        call_id = request.call
        try:
            if (unary := self._methods.unary.get(request.method)) is not None:
                self.send(Response(call_id, await unary(call)))
                if call.holds_buffer:
                    self._timeouts.cancel(call_id)
                    await self.sent(call_id)
                    await self.writable()
            elif (streaming := self._methods.streaming.get(request.method)) is not None:
                stream = self._windowed_stream if request.windowed else self._stream
                await stream(call_id, streaming, call)
            else:
                self._fail(call_id, UnknownMethod(f"unknown method {request.method!r}: upgrade this server"))
        except TimeoutError:
            self._fail(call_id, TimedOut())
        except Exception as error:  # noqa: BLE001 - sent to the caller
            self._fail(call_id, self._as_node_error(error))
        finally:
            self._end_call(call_id)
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

    @override
    def connection_ended(self, error: BaseException | None) -> None:
        """Cancel all calls."""
        self._queued.clear()
        for call_id in (*self._calls, *self._subscription_tasks):
            self._cancel(call_id)
        feeds = self._feeds
        self._feeds = {}
        for feed in feeds.values():
            feed.closed()
        self._on_end(self)
