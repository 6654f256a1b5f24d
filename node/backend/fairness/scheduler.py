"""Gives requests a few milliseconds of each event loop iteration, and divides them fairly between their callers.

A request runs as a `Work`, which measures each *step* of its coroutine: the code between two waits. While they are
few and short, steps run at once. The others wait in a fair queue for a slice. Whatever is not a `Work`, such as Raft
and heartbeats, runs in every iteration. A long loop calls `pause`, which ends its step when the slice is over.
"""

import asyncio
import copy
import math
import time
import types
import weakref
from collections.abc import AsyncIterator, Awaitable, Generator, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from typing import Any

from node.backend.fairness.fair_queue import FairQueue, Path
from node.backend.fairness.usage import Ledger, Party, Usage
from node.errors import Throttled
from raftstate.metrics import counter

SLICE_S = 0.002
"""CPU time. A write needs about ten loop iterations on its way through a cluster, and each may contain a slice."""
UNQUEUED_S = 0.008
"""CPU time per iteration for steps that skip the queue, which would add a third to the cost of a small read."""
URGENT_S = 0.016
"""Further time for urgent steps. Beyond it they queue too, because anyone can send a flood of them."""
OVERRUN_S = 0.025
REST_ITERATIONS = 8
"""After a step longer than `OVERRUN_S`, no request runs for this many iterations. A heartbeat needs several."""
STEPS_PER_SLICE = 32
LONG_S = 0.002
"""A request that has used this much CPU is *long*. It then queues apart from its party's short requests."""
LONG_QUEUED_MAX = 1024
"""Per party."""
WAIT_S_MAX = 8.0
"""A request that could not start within this time is rejected, before its caller times out."""
CPU_CLOCK_S = 0.001
"""Reading the CPU clock is a system call, so shorter steps are timed with the monotonic clock. A step during which
the process was preempted is charged at most this much too long."""
SEND_S_PER_BYTE = 2e-9
"""An estimate for copying, TLS and the kernel, whose work on a chunk is done outside its step."""
BATCH_ROWS = 128
"""Rows to process between two calls of `pause`."""
_UNMETERED = ("", "", "", True)
"""The flow of the tasks that pause outside a `Work`. Together, they get the share of one node."""
_UNMETERED_STEP_S = SLICE_S / 4

_CPU = counter("lictor_request_cpu_seconds_total", "CPU time of HTTP handlers and of queries over RPC.").labels()
_WAITED = counter("lictor_request_queue_seconds_total", "Time that requests waited for their turn.").labels()
_THROTTLED = counter("lictor_requests_throttled_total", "Requests rejected because their queue was full.").labels()


class Scheduler:
    """The queue of one event loop."""

    def __init__(self) -> None:
        self.ledger = Ledger()
        self.queue: FairQueue[tuple[float, asyncio.Future[None]]] = FairQueue()
        """The waiting steps, each with the CPU time that it is expected to take."""
        self.current: Work | None = None
        """The request whose step is running."""
        self.slice_left_s = SLICE_S
        self.unqueued_left_s = UNQUEUED_S
        self.arrivals = count()
        self.is_contended = False
        """Whether steps are queued, or have been woken for this slice."""
        self.cpu_clock_s = 0.0
        """A reading of the CPU clock that was at most `CPU_CLOCK_S` old when the last step began."""
        self.cpu_clock_at = -math.inf
        self._rest_iterations = 0
        self._is_scheduled = False

    def charge(self, work: Work, cpu_s: float) -> None:
        """Deduct a step from this iteration's time, and from its party's share."""
        if cpu_s > OVERRUN_S:
            self._rest_iterations = REST_ITERATIONS
            self.slice_left_s = 0.0
            self.unqueued_left_s = -URGENT_S
            self._schedule_slice()
        elif work.has_turn:
            self.slice_left_s -= cpu_s
        else:
            self.unqueued_left_s -= cpu_s
            if self.unqueued_left_s < UNQUEUED_S - SLICE_S:
                self._schedule_slice()
        if self.is_contended:
            self.queue.charge(work.flow, cpu_s)

    def enqueue(self, flow: Path, arrival: int, expected_s: float) -> asyncio.Future[None]:
        """Return a future that is resolved when it is a step's turn."""
        turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.queue.push(flow, arrival, (expected_s, turn))
        self.is_contended = True
        self._schedule_slice()
        return turn

    def _schedule_slice(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            asyncio.get_running_loop().call_soon(self._start_slice)

    def _start_slice(self) -> None:
        self._is_scheduled = False
        if self._rest_iterations:
            self._rest_iterations -= 1
            self._schedule_slice()
            return
        self.slice_left_s = SLICE_S
        self.unqueued_left_s = UNQUEUED_S
        if not self.queue:
            self.is_contended = False
            self.queue = FairQueue()  # nobody has waited for the charges so far
            return
        expected_s = 0.0
        while self.queue and expected_s < SLICE_S:
            step_s, turn = self.queue.pop()
            expected_s += SLICE_S / STEPS_PER_SLICE
            if not turn.cancelled():
                turn.set_result(None)
                expected_s += step_s
        self._schedule_slice()  # after the steps that were just woken


_SCHEDULERS = weakref.WeakKeyDictionary[asyncio.AbstractEventLoop, Scheduler]()


def scheduler() -> Scheduler:
    """Return this node's scheduler. There is one for each event loop."""
    loop = asyncio.get_running_loop()
    return _SCHEDULERS.get(loop) or _SCHEDULERS.setdefault(loop, Scheduler())


def rejection(usage: Usage) -> Throttled:
    """Count a request as rejected, and return the error to raise."""
    usage.rejected += 1
    _THROTTLED.add()
    return Throttled()


class Work:
    """One request. An *urgent* one is charged like any other, but has more time outside the queue."""

    __slots__ = (
        "_cpu_clock_s",
        "_scheduler",
        "_step_s",
        "_step_started_at",
        "arrival",
        "cpu_s",
        "has_turn",
        "is_admitted",
        "is_urgent",
        "party",
        "usage",
    )

    def __init__(self, party: Party, *, is_urgent: bool = False) -> None:
        self.party = party
        self.is_urgent = is_urgent
        self.is_admitted = is_urgent
        """Whether it is too late to reject the request."""
        self.has_turn = False
        """Whether its last step came from the queue."""
        self.cpu_s = 0.0
        self._step_s = 0.0
        self._scheduler = scheduler()
        self._step_started_at = 0.0
        self._cpu_clock_s = 0.0
        self.arrival = next(self._scheduler.arrivals)
        self.usage = self._scheduler.ledger.of(party)
        self.usage.requests += 1

    @property
    def flow(self) -> Path:
        """Its place in the queue. The oldest request of a flow goes first, so that few are half done."""
        return (*self.party, self.cpu_s >= LONG_S)

    def part(self) -> Work:
        """Return a `Work` for another task of this request, which does not count as a request of its own."""
        part = copy.copy(self)
        part.is_admitted = True
        return part

    @types.coroutine
    def run[T](self, awaitable: Awaitable[T]) -> Generator[Any, None, T]:
        """Await a coroutine, taking turns with other requests. Raises Throttled."""
        coroutine = awaitable.__await__()
        node = self._scheduler
        awaited = None
        has_paused = False
        error: BaseException | None = None
        while True:
            self.has_turn = False
            try:
                if awaited is not None:
                    yield awaited
                if self.is_urgent:
                    is_crowded = node.unqueued_left_s <= -URGENT_S
                else:
                    is_crowded = node.unqueued_left_s <= 0 or (node.is_contended and self.cpu_s >= LONG_S)
                if has_paused or is_crowded:
                    yield from self._wait_for_turn()
            except GeneratorExit:
                coroutine.close()
                raise
            except BaseException as raised:  # noqa: BLE001 - passed on to the coroutine, as a task would
                error = raised
            outer = node.current
            node.current = self
            self._start_step()
            try:
                awaited = coroutine.send(None) if error is None else coroutine.throw(error)
            except StopIteration as ended:
                result: T = ended.value
                return result
            finally:
                error = None  # its traceback refers to this frame
                node.current = outer
                self._end_step()
            has_paused = awaited is None  # `asyncio.sleep(0)` yields None

    async def stream(self, chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        """Yield the chunks of a response, taking turns with other requests."""
        self.is_admitted = True
        while chunk := await self.run(_next_chunk(chunks)):
            self.usage.sent_bytes += len(chunk)
            self._scheduler.charge(self, len(chunk) * SEND_S_PER_BYTE)
            yield chunk

    def _wait_for_turn(self) -> Generator[Any]:
        queued_at = time.monotonic()
        while not self.has_turn:
            yield from self._scheduler.enqueue(self.flow, self.arrival, self._step_s)
            self.has_turn = self._scheduler.slice_left_s > 0  # the steps before it may take longer than expected
        waited_s = time.monotonic() - queued_at
        self.usage.waited_s += waited_s
        _WAITED.add(waited_s)
        if waited_s > WAIT_S_MAX and not (self.is_admitted or self.cpu_s):
            raise rejection(self.usage)

    def _start_step(self) -> None:
        node = self._scheduler
        self._step_started_at = time.monotonic()
        if self._step_started_at - node.cpu_clock_at > CPU_CLOCK_S:
            node.cpu_clock_at = self._step_started_at
            node.cpu_clock_s = time.thread_time()
        self._cpu_clock_s = node.cpu_clock_s

    def _step_cpu_s(self) -> float:
        """Return the CPU time of the running step."""
        elapsed_s = time.monotonic() - self._step_started_at
        return elapsed_s if elapsed_s < CPU_CLOCK_S else min(elapsed_s, time.thread_time() - self._cpu_clock_s)

    def _end_step(self) -> None:
        step_s = self._step_cpu_s()
        self._scheduler.charge(self, step_s)
        if self.cpu_s:  # the ledger may have started a new period during the wait
            self.usage = self._scheduler.ledger.of(self.party)
        self._step_s = step_s
        self.cpu_s += step_s
        self.usage.cpu_s += step_s
        _CPU.value += step_s

    def should_pause(self) -> bool:
        """Whether the running step has used up the slice. Raises Throttled if its party's queue is full."""
        if self._step_cpu_s() < SLICE_S:
            return False
        if not self.is_admitted and self._scheduler.queue.size_of((*self.party, True)) >= LONG_QUEUED_MAX:
            raise rejection(self.usage)
        self.is_admitted = True
        return True


async def _next_chunk(chunks: AsyncIterator[bytes]) -> bytes:
    return await anext(chunks, b"")


def charged_to() -> tuple[str, str]:
    """Return the node and the token accessor of the current request, for the calls that it makes."""
    work = scheduler().current
    return ("", "") if work is None else work.party[:2]


async def pause() -> None:
    """Let others run if this request's slice is over; outside a request, always. Raises Throttled."""
    node = scheduler()
    if node.current is None:
        await node.enqueue(_UNMETERED, next(node.arrivals), _UNMETERED_STEP_S)
        node.queue.charge(_UNMETERED, _UNMETERED_STEP_S)
    elif node.current.should_pause():
        await asyncio.sleep(0)


async def batches[T](rows: Sequence[T]) -> AsyncIterator[Sequence[T]]:
    """Yield the rows in small batches, with a `pause` between them."""
    for start in range(0, len(rows), BATCH_ROWS):
        if start:
            await pause()
        yield rows[start : start + BATCH_ROWS]


@contextmanager
def urgently() -> Iterator[None]:
    """Make the current request urgent within a block, whose timeout must not be spent in the queue."""
    work = scheduler().current
    if work is None or work.is_urgent:
        yield
        return
    work.is_urgent = True
    try:
        yield
    finally:
        work.is_urgent = False
