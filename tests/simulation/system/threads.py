"""The interfaces of `threading` and `concurrent.futures`, on simulated threads."""

import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from tests.simulation.system.kernel import KERNEL, Thread, WaitQueue, sleep

START_S = 0.0005
"""How long a pool takes to start a job, on average."""


class Lock:
    def __init__(self) -> None:
        self._is_held = False
        self._released = WaitQueue()

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if self._is_held and blocking:
            self._released.wait_for(lambda: not self._is_held, None if timeout < 0 else timeout)
        if self._is_held:
            return False
        self._is_held = True
        return True

    def release(self, *details: object) -> None:
        self._is_held = False
        self._released.notify()

    def locked(self) -> bool:
        return self._is_held

    __enter__ = acquire
    __exit__ = release
    _at_fork_reinit = __init__


def start(thread: threading.Thread) -> None:
    def run() -> None:
        thread.run()
        thread.finished.set()

    thread.finished = threading.Event()
    Thread(KERNEL.process, run)


def join(thread: threading.Thread, timeout: float | None = None) -> None:
    thread.finished.wait(timeout)


def submit(pool: ThreadPoolExecutor, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
    """Run a job in a thread of its own. A pool with one worker runs each process's jobs in order."""
    future: Future[Any] = Future()
    finished = threading.Event()
    last_jobs = vars(pool).setdefault("last_jobs", {})
    previous = last_jobs.get(KERNEL.process.pid)
    last_jobs[KERNEL.process.pid] = finished

    def run() -> None:
        if previous is not None and pool._max_workers == 1:
            previous.wait()
        sleep(KERNEL.random.expovariate(1 / START_S))
        if future.set_running_or_notify_cancel():
            try:
                future.set_result(function(*args, **kwargs))
            except Exception as error:  # noqa: BLE001 - the future passes it on
                future.set_exception(error)
        finished.set()

    Thread(KERNEL.process, run)
    return future
