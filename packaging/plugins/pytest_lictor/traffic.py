"""Calls that run in the background while a test injects faults."""

import asyncio
import inspect
import threading
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol, Self, override
from urllib.parse import urlsplit

from pytest_lictor.background import BackgroundLoop
from pytest_lictor.endpoint import Endpoint
from pytest_lictor.program import MeshError
from pytest_lictor.timeline import Timeline
from pytest_lictor.verdict import NotTested

_ERROR_CHARS_MAX = 160
_USAGE = "Write: with mesh.traffic(…) as calls:"


@dataclass(frozen=True)
class Call:
    """One finished call."""

    error: str
    """Why it failed; empty if it succeeded."""
    seconds: float
    started: float = field(repr=False)
    """According to `time.monotonic`."""
    result: object = field(repr=False)
    """The response, or what the function returned."""


class FaultCounts(Protocol):
    injected: int

    @property
    def any_in_effect(self) -> bool: ...


def getter(url: str, timeout_s: float) -> Callable[[], object]:
    """Return a function that requests a URL."""
    parts = urlsplit(url)
    if parts.scheme != "http" or not parts.hostname:
        raise MeshError(f"{url!r} is not an http:// URL. For another protocol, pass a function that makes one call")
    path = parts._replace(scheme="", netloc="", fragment="").geturl()
    return partial(Endpoint(parts.hostname, parts.port or 80).get, path, timeout=timeout_s)


def _make_call(function: Callable[[], object]) -> Call:
    started = time.monotonic()
    result = None
    try:
        result = function()
        error = _http_error(result)
    except BaseException as failure:  # noqa: BLE001 - whatever the test's function raises, even pytest.fail
        error = f"{type(failure).__name__}: {failure}"
    return Call(" ".join(error.split())[:_ERROR_CHARS_MAX], round(time.monotonic() - started, 4), started, result)


async def _wait_for(awaitable: Awaitable[object]) -> tuple[object, BaseException | None]:
    """Return the result or the exception. One such as SystemExit would otherwise stop the event loop."""
    try:
        return await awaitable, None
    except BaseException as failure:  # noqa: BLE001 - the calling thread raises it
        return None, failure


def _http_error(result: object) -> str:
    """Describe an error response, also one of requests, httpx or aiohttp; empty for anything else."""
    status = getattr(result, "status_code", getattr(result, "status", None))
    if not isinstance(status, int) or status < 400:
        return ""
    text = getattr(result, "text", "")
    return f"HTTP {status} {'' if callable(text) else text}"


class Traffic:
    """Calls a function repeatedly, for the duration of a ``with`` or ``async with`` block."""

    def __init__(
        self,
        function: Callable[[], object],
        timeline: Timeline,
        loop: BackgroundLoop,
        rate: float,
        concurrency: int,
        timeout_s: float,
        faults: FaultCounts,
    ) -> None:
        if min(rate, concurrency, timeout_s) <= 0:
            raise MeshError("rate, concurrency and timeout must be above 0")
        self._function = function
        self._timeline = timeline
        self._faults = faults
        self._faults_before: int | None = None
        """How many faults the mesh had had at the start, if none was in effect then."""
        self._has_met_faults = False
        self._background_loop = loop
        self._test_loop: asyncio.AbstractEventLoop | None = None
        """With ``async with``, it runs the awaitables instead."""
        self._test_thread: threading.Thread | None = None
        self._interval_s = concurrency / rate
        self._timeout_s = timeout_s
        self._calls: list[Call] = []
        self._in_flight: dict[int, float] = {}
        """When each thread began its current call."""
        self._changed = threading.Condition()
        self._stopped = threading.Event()
        self._threads = [
            threading.Thread(target=self._run, args=(n, n / rate), daemon=True) for n in range(concurrency)
        ]

    @override
    def __repr__(self) -> str:
        return f"<Traffic: {len(self._calls)} calls, {sum(bool(call.error) for call in self._calls)} failed>"

    @property
    def all(self) -> list[Call]:
        """The calls that have finished so far."""
        if self._threads[0].ident is None:
            raise MeshError(f"this traffic has not started. {_USAGE}")
        return list(self._calls)

    @property
    def failed(self) -> list[Call]:
        return [call for call in self.all if call.error]

    @property
    def succeeded(self) -> list[Call]:
        return [call for call in self.all if not call.error]

    def slower_than(self, seconds: float) -> list[Call]:
        return [call for call in self.all if call.seconds > seconds]

    def wait_for(self, count: int, *, timeout: float = 120) -> list[Call]:
        """Wait for ``count`` calls that start from now on, whatever their outcome, and return them."""
        __tracebackhide__ = True
        return self._wait(lambda calls: len(calls) >= count, timeout, f"{count} calls")[:count]

    def wait_for_recovery(self, count: int = 10, *, timeout: float = 60) -> None:
        """Wait until ``count`` calls in a row, from now on, have succeeded."""
        __tracebackhide__ = True

        def has_recovered(calls: list[Call]) -> bool:
            return sum(not call.error for call in calls[-count:]) >= count

        self._wait(has_recovered, timeout, f"{count} successful calls in a row")

    def _wait(self, is_done: Callable[[list[Call]], bool], timeout_s: float, what: str) -> list[Call]:
        __tracebackhide__ = True
        if self._stopped.is_set():
            raise MeshError("this traffic has ended: wait for calls inside its with block")
        if threading.current_thread() is self._test_thread:
            raise MeshError(
                "this would block the calls' event loop. Write: await asyncio.to_thread(calls.wait_for, …)"
            )
        since = time.monotonic()

        def new_calls() -> list[Call]:
            return [call for call in self.all if call.started >= since]

        with self._changed:
            if not self._changed.wait_for(lambda: is_done(new_calls()), timeout_s):
                raise MeshError(f"waited {timeout_s:g} s in vain for {what}: {self}")
            return new_calls()

    def __enter__(self) -> Self:
        """Start, and wait for the first call, so that the test's first fault meets traffic."""
        self._timeline.add("traffic starts")
        if not self._faults.any_in_effect:
            self._faults_before = self._faults.injected
        for thread in self._threads:
            thread.start()
        with self._changed:
            self._changed.wait_for(lambda: self._calls, self._timeout_s)
        return self

    def __exit__(self, *exception: object) -> None:
        """Wait for the calls in flight. Those that hang count as failed."""
        self._stopped.set()
        self._has_met_faults = self._faults_before not in (None, self._faults.injected)
        with self._changed:
            self._changed.wait_for(lambda: not self._in_flight, self._timeout_s)
            for number, started in list(self._in_flight.items()):
                self._finish(number, Call("it has not returned", time.monotonic() - started, started, None))
        self._timeline.add(f"traffic ends: {len(self.failed)} of {len(self.all)} calls failed")

    def check(self) -> None:
        """Raise NotTested if it never ran, or if its calls failed even before the faults that they were to meet."""
        if self._threads[0].ident is None:
            raise NotTested(f"mesh.traffic() made no call. {_USAGE}")
        if self._has_met_faults and not self.succeeded:
            raise NotTested(f"no call of mesh.traffic() succeeded, not even before the faults: {self.all[0].error}")

    async def __aenter__(self) -> Self:
        self._test_loop = asyncio.get_running_loop()
        self._test_thread = threading.current_thread()
        return await asyncio.to_thread(self.__enter__)

    async def __aexit__(self, *exception: object) -> None:
        await asyncio.to_thread(self.__exit__)

    def _call(self) -> object:
        result = self._function()
        while inspect.isawaitable(result):
            if self._test_loop:
                result, failure = asyncio.run_coroutine_threadsafe(_wait_for(result), self._test_loop).result()
            else:
                result, failure = self._background_loop.run(_wait_for(result))
            if failure is not None:
                raise failure
        return result

    def _run(self, number: int, pause_s: float) -> None:
        while not self._stopped.wait(pause_s):
            with self._changed:
                if self._stopped.is_set():
                    return
                self._in_flight[number] = time.monotonic()
            call = _make_call(self._call)
            self._finish(number, call)
            pause_s = self._interval_s - call.seconds

    def _finish(self, number: int, call: Call) -> None:
        with self._changed:
            if self._in_flight.pop(number, None) is None:
                return  # it was counted as hanging
            self._calls.append(call)
            if call.error:
                self._timeline.add(call.error, is_failed_call=True)
            self._changed.notify_all()
