"""Rate-limited logging of events that a peer or an app can trigger, so that they cannot fill the disk."""

import logging
import time

BURST, PER_S = 100.0, 10.0


class LimitedLog:
    """Logger that writes at most one line per key and interval, with the number of lines omitted."""

    def __init__(self, logger: logging.Logger, *, interval_s: float = 5.0) -> None:
        self._logger = logger
        self._interval_s = interval_s
        self._last_logged: dict[str, tuple[float, int]] = {}

    def warning(self, key: str, text: str) -> None:
        """Log ``text`` unless a line with this key was logged within the interval."""
        now = time.monotonic()
        last, omitted = self._last_logged.get(key, (float("-inf"), 0))
        if now - last < self._interval_s:
            self._last_logged[key] = (last, omitted + 1)
            return
        if len(self._last_logged) > 1000:
            self._last_logged.clear()
        self._last_logged[key] = (now, 0)
        self._logger.warning("%s%s", text, f" ({omitted} similar messages suppressed)" if omitted else "")


class BurstLog:
    """Logger that writes up to `BURST` lines in a row, then `PER_S` a second, and reports how many it omitted."""

    def __init__(self, logger: logging.Logger) -> None:
        self._logger = logger
        self._tokens = BURST
        self._refilled_at = time.monotonic()
        self._omitted = 0

    def warning(self, text: str) -> None:
        """Log ``text`` unless the budget is used up."""
        now = time.monotonic()
        self._tokens = min(BURST, self._tokens + (now - self._refilled_at) * PER_S)
        self._refilled_at = now
        if self._tokens < 1:
            self._omitted += 1
            return
        self._tokens -= 1
        self._logger.warning("%s%s", text, f" ({self._omitted} messages suppressed)" if self._omitted else "")
        self._omitted = 0
