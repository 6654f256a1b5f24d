"""Readiness events of the data plane's sockets, handled in batches.

Sockets are watched edge-triggered: a connection needs one ``epoll_ctl``, and none to pause, resume or close.
The output of a batch (mux frames to send, connections to close) is handled once, at the end of the batch, without an
event loop callback. Linux only, like the sidecar.

On a sidecar's own event loop (:mod:`proxy.net.event_loop`) the first poller is the *primary*: it waits in place of
the loop, on the epoll instance that both share, and returns when the loop has something to do. On any other loop, or
beside a primary poller, a poller has an epoll instance of its own, nested in the loop's.

Handlers must treat an event as a hint: it may come late, or twice.
"""

import asyncio
import select
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from time import monotonic
from typing import Any, Final

from proxy.net.closing import Closings
from proxy.net.memory_budget import MemoryBudget
from proxy.net.mypyc_hints import mypyc_attr
from proxy.net.protocol import TransportProtocol

READ: Final = select.EPOLLIN | select.EPOLLRDHUP | select.EPOLLPRI | select.EPOLLET
"""Events watched on every connection; errors and hang-ups are always reported."""
READ_WRITE: Final = READ | select.EPOLLOUT
ACCEPT: Final = select.EPOLLIN
"""Events watched on listening sockets. Level-triggered: connections that are not accepted now are reported again."""
EVENTS_MAX: Final = 42
"""Maximum events per wait. CPython allocates 12 bytes per event on every wait, and its fast small-object allocator
handles at most 512 bytes."""
BATCHES_MAX: Final = 256
"""After this many batches in a row, control returns to the event loop even if it has nothing to do, so that it can
discard cancelled timers."""
WAIT_MAX_S: Final = 3600.0
PEER_CHECKS: Final = 30
"""Each peer is checked once per this many calls of :meth:`Poller.check_peers`, which runs every second."""
PEER_TIMEOUT_S: Final = 120.0
"""The default of :attr:`Poller.peer_timeout_s`."""
TURN_S: Final = 0.002
"""After this long, a nested poller leaves its other events for its next turn, so that other pollers get theirs."""
_IN: Final = select.EPOLLIN
_monotonic: Final = monotonic

Ready = tuple[int, int]
"""A descriptor and its EPOLL events."""


@mypyc_attr(allow_interpreted_subclasses=True)
class Handler:
    """Handler of a descriptor's events. As a base class, it lets compiled code call it directly."""

    __slots__ = ()

    def on_ready(self, events: int) -> None:
        """Handle ``events``, a mask of EPOLL bits."""

    def check_peer(self, silence_ms: int = PEER_CHECKS * 1000) -> None:
        """Close the connection if its peer has acknowledged nothing for several consecutive checks."""

    def on_failure(self, error: Exception) -> None:
        """Close the connection after :meth:`on_ready` raised an exception. Other connections continue."""

    def finish(self) -> None:
        """Close the connection now: the poller is about to close, and will report no more events."""


class WaitState:
    """State that a sidecar's event loop shares with the poller that waits in its place."""

    __slots__ = ("epoll", "has_callbacks", "next_timer_at", "poll", "primary")

    def __init__(self) -> None:
        self.epoll = select.epoll()
        self.poll: Callable[[float, int], list[Ready]] = self.epoll.poll
        """``epoll.poll``, cached to save an attribute lookup."""
        self.has_callbacks = False
        """Whether something was scheduled since the wait began: the loop needs a turn."""
        self.next_timer_at = 0.0
        """When the loop's next timer is due, by ``time.monotonic``. Setting a timer may only lower it."""
        self.primary: Poller | None = None

    def wait(self, timeout_s: float | None) -> list[Ready]:
        """Wait up to ``timeout_s`` for the loop to have work. Return the events of the loop's descriptors."""
        self.has_callbacks = False
        self.next_timer_at = monotonic() + (WAIT_MAX_S if timeout_s is None else min(timeout_s, WAIT_MAX_S))
        primary = self.primary
        if primary is not None:
            return primary.run_batches(self)
        return self.epoll.poll(max(0.0, self.next_timer_at - monotonic()), EVENTS_MAX)

    def close(self) -> None:
        """Release everything: the loop is closed."""
        self.epoll.close()
        self.primary = None


class Poller:
    """Watches the sockets of one sidecar, on the event loop that adds the first descriptor."""

    __slots__ = (
        "_backlog",
        "_checked_group",
        "_closers",
        "_epoll",
        "_handlers",
        "_loop",
        "_readable",
        "_turn_scheduled",
        "_wait_state",
        "closings",
        "flushes",
        "in_batch",
        "memory",
        "peer_timeout_s",
    )  # fmt: skip

    def __init__(self, memory: MemoryBudget | None = None) -> None:
        self.memory = memory or MemoryBudget()
        """The sidecar's budget. Its sockets read less at a time while that is scarce."""
        self.closings = Closings()
        self.peer_timeout_s = PEER_TIMEOUT_S
        """How long the peer of a connection or mux session may fail to respond before it is considered gone."""
        self._backlog: deque[tuple[Handler, int, int]] = deque()
        """The events that a nested poller has yet to handle, each with its descriptor, or -1 if it is from
        :meth:`mark_readable`."""
        self._loop: asyncio.AbstractEventLoop | None = None
        self._wait_state: WaitState | None = None
        """Set while this poller is the primary."""
        self._epoll: select.epoll | None = None
        self._handlers: list[Handler | None] = []
        """By descriptor."""
        self._readable: dict[Handler, None] = {}
        """Handlers with more to read than one turn allows."""
        self.flushes: list[TransportProtocol] = []
        """Protocols to flush at the end of the batch. While :attr:`in_batch` is true, appending here is equivalent to
        :meth:`flush_later`."""
        self._closers: list[Callable[[], None]] = []
        self.in_batch = False
        """Whether a batch is being handled. Flushes and closes are deferred to its end."""
        self._turn_scheduled = False
        """Whether a loop callback is scheduled for work that was registered outside a batch."""
        self._checked_group = 0
        """The group of connections that :meth:`check_peers` checked last."""

    def add(self, fd: int, handler: Handler, events: int) -> None:
        """Watch a descriptor. Raises OSError."""
        epoll = self._epoll
        if epoll is None:
            epoll = self._start()
        epoll.register(fd, events)
        handlers = self._handlers
        while len(handlers) <= fd:
            handlers.append(None)
        handlers[fd] = handler

    def change(self, fd: int, events: int) -> None:
        """Change a descriptor's event mask; events that are already pending are reported again. Raises OSError."""
        if self._epoll is not None:
            self._epoll.modify(fd, events)

    def forget(self, fd: int) -> None:
        """Forget a descriptor that is about to be closed. Closing it also removes it from epoll."""
        if 0 <= fd < len(self._handlers):
            self._handlers[fd] = None

    def remove(self, fd: int) -> None:
        """Stop watching a descriptor that stays open."""
        if 0 <= fd < len(self._handlers) and self._handlers[fd] is not None:
            self._handlers[fd] = None
            if self._epoll is not None:
                self._epoll.unregister(fd)

    def now(self) -> float:
        """Return the loop's time."""
        if self._wait_state is not None:
            return monotonic()
        loop = self._loop
        if loop is None:
            loop = self._loop = asyncio.get_running_loop()
        return loop.time()

    def mark_readable(self, handler: Handler) -> None:
        """Report ``handler`` as readable in the next turn, without an event."""
        self._readable[handler] = None
        self._schedule_turn()

    def flush_later(self, receiver: TransportProtocol) -> None:
        """Flush ``receiver`` after the current batch of events."""
        self.flushes.append(receiver)
        self._schedule_turn()

    def close_later(self, end: Callable[[], None]) -> None:
        """Call ``end`` after all flushes. ``end`` closes a descriptor, whose number may then be reused."""
        self._closers.append(end)
        self._schedule_turn()

    def close(self) -> None:
        """Close the remaining connections, and stop watching all descriptors. Idempotent."""
        for item in list(self._handlers):
            if item is not None:
                item.finish()
        self._end_batch()
        epoll, self._epoll = self._epoll, None
        if self._wait_state is not None:
            self._wait_state.primary, self._wait_state = None, None
            if epoll is not None and not epoll.closed:
                for fd, handler in enumerate(self._handlers):
                    if handler is not None:
                        with suppress(OSError):  # most likely closed
                            epoll.unregister(fd)
        elif epoll is not None and self._loop is not None:
            if not self._loop.is_closed():
                # uvloop's method does not return a bool, which compiled code would reject
                remove_reader: Any = self._loop.remove_reader
                remove_reader(epoll.fileno())
            epoll.close()
        self._handlers.clear()
        self._readable.clear()
        self._backlog.clear()

    def check_peers(self) -> None:
        """Check the peers of a fraction (1 / ``PEER_CHECKS``) of the connections, to spread the work over time."""
        self._checked_group = (self._checked_group + 1) % PEER_CHECKS
        for handler in self._handlers[self._checked_group :: PEER_CHECKS]:
            if handler is not None:
                handler.check_peer()

    def _start(self) -> select.epoll:
        loop = self._loop = asyncio.get_running_loop()
        wait_state = getattr(loop, "wait_state", None)
        if isinstance(wait_state, WaitState) and wait_state.primary is None:
            wait_state.primary, self._wait_state = self, wait_state
            self._epoll = wait_state.epoll
            return wait_state.epoll
        epoll = self._epoll = select.epoll()
        loop.add_reader(epoll.fileno(), self._on_events)
        if self._readable or self.flushes or self._closers:
            self._turn_scheduled = False
            self._schedule_turn()
        return epoll

    def _schedule_turn(self) -> None:
        # A primary poller handles these before each wait.
        if not self.in_batch and not self._turn_scheduled and self._wait_state is None:
            self._turn_scheduled = True
            loop = self._loop
            if loop is None:
                loop = self._loop = asyncio.get_running_loop()
            loop.call_soon(self._turn)

    # The primary poller

    def run_batches(self, wait_state: WaitState) -> list[Ready]:
        """Wait and handle events until the loop has work. Return the events of the loop's descriptors."""
        poll, handlers = wait_state.poll, self._handlers
        loop_events: list[Ready] = []
        if self.flushes or self._closers:
            self._end_batch()
        batching = False
        now = _monotonic()
        for _ in range(BATCHES_MAX):
            wait_s = wait_state.next_timer_at - now
            if wait_s < 0.0 or self._readable or wait_state.has_callbacks:
                wait_s = 0.0
            ready = poll(wait_s, EVENTS_MAX)
            if batching and wait_s > 0.0 and ready:
                # Usually more events have arrived meanwhile, and handling them now batches their output.
                ready += poll(0.0, EVENTS_MAX)
            self.in_batch = True
            try:
                if self._readable:
                    self._handle_readable()
                for fd, events in ready:
                    handler = handlers[fd] if fd < len(handlers) else None
                    if handler is None:
                        loop_events.append((fd, events))
                        continue
                    try:
                        handler.on_ready(events)
                    except Exception as error:  # noqa: BLE001 - a bug in one handler must not affect the others
                        self._failed(handler, error)
                # Without flushes there is nothing to batch, so polling again would be wasted.
                batching = len(ready) > 1 and len(self.flushes) > 0
                if self.flushes or self._closers:
                    self._end_batch()
            finally:
                self.in_batch = False
            now = _monotonic()
            if loop_events or wait_state.has_callbacks or self._wait_state is None or now >= wait_state.next_timer_at:
                break
        return loop_events

    # A nested poller

    def _on_events(self) -> None:
        # A second turn would schedule a successor too, so a busy poller would get ever more turns per iteration.
        if not self._turn_scheduled:
            self._turn()

    def _turn(self) -> None:
        self._turn_scheduled = False
        if self._wait_state is not None:
            return  # this call was scheduled before the poller became the primary
        self.in_batch = True
        backlog = self._backlog
        deadline = _monotonic() + TURN_S
        try:
            if not backlog:
                self._collect_events()
            while backlog:
                handler, events, fd = backlog.popleft()
                if fd >= 0 and self._handlers[fd] is not handler:
                    continue  # removed or closed meanwhile
                try:
                    handler.on_ready(events)
                except Exception as error:  # noqa: BLE001 - as above
                    self._failed(handler, error)
                if backlog and _monotonic() >= deadline:
                    break
            if self.flushes or self._closers:
                self._end_batch()
        finally:
            self.in_batch = False
        if self._readable or backlog:
            self._schedule_turn()

    def _collect_events(self) -> None:
        handlers = self._handlers
        if self._readable:
            for readable in self._readable:
                self._backlog.append((readable, _IN, -1))
            self._readable = {}
        if self._epoll is not None:
            for fd, events in self._epoll.poll(0, EVENTS_MAX):
                handler = handlers[fd] if fd < len(handlers) else None
                if handler is not None:
                    self._backlog.append((handler, events, fd))

    def _handle_readable(self) -> None:
        readable, self._readable = self._readable, {}
        for handler in readable:
            try:
                handler.on_ready(_IN)
            except Exception as error:  # noqa: BLE001 - as above
                self._failed(handler, error)

    def _failed(self, handler: Handler, error: Exception) -> None:
        self._report("a connection handler failed", error)
        handler.on_failure(error)

    def _report(self, message: str, error: Exception) -> None:
        if self._loop is not None:
            self._loop.call_exception_handler({"message": message, "exception": error})

    def _end_batch(self) -> None:
        was_in_batch, self.in_batch = self.in_batch, True
        try:
            while self.flushes or self._closers:
                # Flushes first: closing may produce frames that should be sent with the others.
                flushes = self.flushes
                if flushes:
                    self.flushes = []
                    for receiver in flushes:
                        try:
                            receiver.flush()
                        except Exception as error:  # noqa: BLE001 - as above
                            self._report("a connection's end-of-batch callback failed", error)
                    continue
                closers, self._closers = self._closers, []
                for closer in closers:
                    try:
                        closer()
                    except Exception as error:  # noqa: BLE001 - as above
                        self._report("a connection's end-of-batch callback failed", error)
        finally:
            self.in_batch = was_in_batch
