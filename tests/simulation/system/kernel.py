"""Virtual time, hosts, processes and threads. A thread is a greenlet, and runs until it blocks."""

import asyncio
import hashlib
import heapq
import io
import itertools
import math
import os
import random
import signal
import sys
import traceback
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any

from greenlet import greenlet

EPOCH = 1_900_000_000.0
"""The wall-clock time at which every history starts, in March 2030."""
FIRST_DESCRIPTOR = 4096
"""Lower descriptors belong to real files."""


@dataclass(eq=False)
class Machine:
    name: str
    address: str
    is_on: bool = True
    booted_at: float = -30.0
    clock_offset_s: float = 0.0
    processes: list[Process] = field(default_factory=list)
    ports: dict[tuple[int, str, int], Any] = field(default_factory=dict)
    """The bound sockets, by type, address and port."""
    sync_s: float = 0.002
    """How long the disk takes for a sync, on average. A hung disk takes infinitely long."""
    extra_sync_s: float = 0.0
    """What a slowdown of the whole cluster adds to that."""
    bytes_per_s: float = math.inf
    """The rate of its link, in each direction."""
    delay_s: float = 0.0
    """What its link adds to the network's latency."""
    sending_until: float = 0.0
    receiving_until: float = 0.0
    """When the link's queues will be empty."""
    is_disk_full: bool = False
    unsynced: dict[int, Any] = field(default_factory=dict)
    """The writes that a power failure may lose, by inode."""


class Output(io.StringIO):
    """A process's standard output or error."""

    encoding = "utf-8"


class Process:
    def __init__(self, machine: Machine, name: str, main: Callable[[], int | None], environment: Mapping[str, str]):
        self.machine = machine
        self.name = name
        self.pid = next(KERNEL.pids)
        self.environment = {key.encode(): value.encode() for key, value in environment.items()}
        self.stdout = Output()
        self.stderr = Output()
        self.descriptors: dict[int, Any] = {}
        self.signal_handlers: dict[int, Callable[[], object]] = {}
        self.exit_code: int | None = None
        self.exited = WaitQueue()
        self.is_paused = False
        self.is_giving_up = False
        """Whether it has logged an injected error as fatal. Further errors are expected while it stops."""
        self.threads: dict[Thread, None] = {}
        machine.processes.append(self)
        KERNEL.processes.append(self)
        self.main_thread = Thread(self, lambda: self.exit(main() or 0))

    @property
    def is_running(self) -> bool:
        return self.exit_code is None

    def add_descriptor(self, file: Any) -> int:
        number = next(number for number in itertools.count(FIRST_DESCRIPTOR) if number not in self.descriptors)
        self.descriptors[number] = file
        file.references += 1
        return number

    def close_descriptor(self, number: int) -> None:
        file = self.descriptors.pop(number)
        file.references -= 1
        if not file.references:
            file.close()

    def exit(self, code: int) -> None:
        """End the process. Its threads never run again, so none of its cleanup does."""
        if not self.is_running:
            return
        self.exit_code = code
        self.machine.processes.remove(self)
        for number in list(self.descriptors):
            self.close_descriptor(number)
        self.exited.notify()

    def send_signal(self, number: int) -> None:
        if number == signal.SIGSTOP:
            self.is_paused = True
        elif number == signal.SIGCONT:
            self.is_paused = False
            for thread in self.threads:
                thread.wake()
        elif number in self.signal_handlers:
            Thread(self, self.signal_handlers[number])
        else:
            self.exit(-number)

    def wait(self, timeout_s: float = math.inf) -> bool:
        return self.exited.wait_for(lambda: not self.is_running, timeout_s)


class Thread:
    def __init__(self, process: Process, function: Callable[[], object]) -> None:
        self.process = process
        self.loop: asyncio.AbstractEventLoop | None = None
        self._task: asyncio.Task[Any] | None = None
        self._function = function
        self._greenlet = greenlet(self._run, KERNEL.scheduler)
        self._generator_hooks = (None, None)
        self._turn = 0
        """Counts the times that the thread ran. A wake-up from an earlier turn is void."""
        process.threads[self] = None
        self.wake()

    def _run(self) -> None:
        try:
            self._function()
        except Exception:  # noqa: BLE001 - there is no caller to raise it to
            KERNEL.on_crash(traceback.format_exc())
        del self.process.threads[self]

    def wake(self, delay_s: float = 0.0) -> None:
        KERNEL.schedule(delay_s, self._resume, self._turn)

    def _resume(self, turn: int) -> None:
        """Run until the thread blocks, with the interpreter's state of its own process and thread."""
        process = self.process
        if turn != self._turn or process.is_paused or process.exit_code is not None or self._greenlet.dead:
            return
        self._turn += 1
        KERNEL.thread = self
        KERNEL.process = process
        KERNEL.machine = process.machine
        KERNEL.switches += 1
        os.environ._data = process.environment
        sys.stdout = process.stdout
        sys.stderr = process.stderr
        asyncio._set_running_loop(self.loop)
        if self.loop is not None:
            asyncio.tasks._swap_current_task(self.loop, self._task)
        sys.set_asyncgen_hooks(*self._generator_hooks)
        self._greenlet.switch()
        self.loop = asyncio._get_running_loop()
        if self.loop is not None:
            self._task = asyncio.tasks._swap_current_task(self.loop, None)
        self._generator_hooks = sys.get_asyncgen_hooks()


class WaitQueue:
    """The threads that wait for something to change."""

    def __init__(self) -> None:
        self._threads: list[Thread] = []

    def notify(self) -> None:
        for thread in self._threads:
            thread.wake()

    def wait_for(self, condition: Callable[[], Any], timeout_s: float | None = None) -> Any:
        """Block until the condition's result is true or the time is up, and return that result."""
        deadline = math.inf if timeout_s is None else KERNEL.now + timeout_s
        if timeout_s is not None and timeout_s > 0:  # a rebooted host's clock is finer, and would wait for ever
            deadline = max(deadline, math.nextafter(KERNEL.now, math.inf))
        while not (result := condition()) and KERNEL.now < deadline:
            thread = KERNEL.thread
            self._threads.append(thread)
            if deadline < math.inf:
                thread.wake(deadline - KERNEL.now)
            KERNEL.scheduler.switch()
            self._threads.remove(thread)
        return result


class Kernel:
    thread: Thread
    process: Process
    on_crash: Callable[[str], None]
    """Gets the traceback of an exception that nothing handled."""

    def __init__(self) -> None:
        self.now = 0.0
        self.skipped_s = 0.0
        self.random = random.Random(0)
        self.scheduler = greenlet.getcurrent()
        self.machine = Machine("operator", "192.0.2.1")
        """The machine of the running thread."""
        self.processes: list[Process] = []
        """Includes the dead ones, whose finalizers must not run."""
        self.pids = itertools.count(5_000_000)  # above any real one
        self.switches = 0
        self.history: list[str] = []
        self.directory = ""
        """Holds the machines' files. Its name is not part of the history."""
        self._events: list[tuple[float, int, Callable[..., None], tuple[Any, ...]]] = []
        self._sequence = itertools.count()
        self._is_halted = False

    def schedule(self, delay_s: float, callback: Callable[..., None], *args: Any) -> None:
        heapq.heappush(self._events, (self.now + delay_s, next(self._sequence), callback, args))

    def run(self) -> None:
        while not self._is_halted:
            due, _, callback, args = heapq.heappop(self._events)
            self.now = max(self.now, due)
            callback(*args)

    def skip(self, seconds: float) -> None:
        """Let time pass in which nothing runs, as if all machines were suspended."""
        self.now += seconds
        self.skipped_s += seconds

    def halt(self) -> None:
        """End the history. This does not return to the calling thread."""
        self._is_halted = True
        self.scheduler.switch()

    def record(self, text: str) -> None:
        text = text.replace(self.directory, "")
        self.history.append(f"{self.now:9.3f} {self.machine.name} {self.process.name}: {text}")

    def fingerprint(self) -> str:
        """Return a digest of everything that was logged, and of how the threads were scheduled."""
        facts = (self.history, self.now, self.switches, self.random.getstate())
        return hashlib.sha256(repr(facts).encode()).hexdigest()[:16]


KERNEL = Kernel()


def sleep(seconds: float) -> None:
    WaitQueue().wait_for(bool, seconds)


def monotonic() -> float:
    return KERNEL.now - KERNEL.machine.booted_at


def wall_clock() -> float:
    return EPOCH + KERNEL.now + KERNEL.machine.clock_offset_s


def os_error(code: int) -> OSError:
    return OSError(code, os.strerror(code))
