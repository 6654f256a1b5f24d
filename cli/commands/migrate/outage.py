"""Measures an outage as a client sees it, by trying throughout."""

import threading
import time
from collections.abc import Callable

from node.waiting import wait_until

INTERVAL_S = 0.2


class Outage:
    """The longest time in which no probe has succeeded. Each is repeated in a thread while the block runs."""

    def __init__(self, *probes: Callable[[], bool]) -> None:
        self._probes = probes
        self._lock = threading.Lock()
        self._has_ended = False
        self._is_measured = threading.Event()
        self._success_at = time.monotonic()
        self._longest_s = 0.0

    def __enter__(self) -> Outage:
        for probe in self._probes:
            threading.Thread(target=self._repeat, args=(probe,), daemon=True).start()
        return self

    def __exit__(self, error_type: type[BaseException] | None, *_: object) -> None:
        self._has_ended = True
        if error_type is not None or not self._probes:
            self._is_measured.set()

    def duration(self, timeout_s: float) -> str:
        """Wait for the first success after the block, and return a text such as ``2.4 s``."""
        if wait_until(self._is_measured.is_set, timeout_s):
            return f"{self._longest_s:.1f} s"
        self._is_measured.set()
        return f"at least {max(self._longest_s, time.monotonic() - self._success_at):.1f} s"

    def _repeat(self, probe: Callable[[], bool]) -> None:
        while not self._is_measured.is_set():
            if probe():
                self._record_success()
            self._is_measured.wait(INTERVAL_S)

    def _record_success(self) -> None:
        with self._lock:
            if self._is_measured.is_set():
                return
            now = time.monotonic()
            self._longest_s = max(self._longest_s, now - self._success_at)
            self._success_at = now
            if self._has_ended:
                self._is_measured.set()
