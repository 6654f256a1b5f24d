"""Rate-limited logging of events that a peer or an app can trigger, so that they cannot fill the disk."""

from __future__ import annotations

import logging
import time

BURST, PER_S = 100.0, 10.0


class LimitedLog:
    """Logger that writes at most one line per key and interval, with the number of lines omitted."""

    def __init__(self, logger: logging.Logger, *, interval_s: float = 5.0) -> None:
        self._logger = logger
        self._interval_s = interval_s
        self._seen: dict[str, tuple[float, int]] = {}

    def warning(self, key: str, text: str) -> None:
        """Log ``text`` unless a line with this key was logged within the interval."""
        now = time.monotonic()
        last, left_out = self._seen.get(key, (float("-inf"), 0))
        if now - last < self._interval_s:
            self._seen[key] = (last, left_out + 1)
            return
        if len(self._seen) > 1000:
            self._seen.clear()
        self._seen[key] = (now, 0)
        self._logger.warning("%s%s", text, f" ({left_out} similar messages suppressed)" if left_out else "")


class BurstLog:
    """Logger that writes up to `BURST` lines in a row, then `PER_S`; the next line has the number omitted."""

    def __init__(self, logger: logging.Logger) -> None:
        self._logger = logger
        self._tokens = BURST
        self._at = time.monotonic()
        self._left_out = 0

    def warning(self, text: str) -> None:
        """Log ``text`` unless the budget is used up."""
        now = time.monotonic()
        self._tokens = min(BURST, self._tokens + (now - self._at) * PER_S)
        self._at = now
        if self._tokens < 1:
            self._left_out += 1
            return
        self._tokens -= 1
        self._logger.warning("%s%s", text, f" ({self._left_out} messages suppressed)" if self._left_out else "")
        self._left_out = 0
