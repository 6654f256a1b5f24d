"""A node's log: ``key=value`` lines on stderr. Secrets are never logged."""

import logging
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import override
from weakref import WeakSet

from proxy.logs.formats import JsonFormatter, KeyValueFormatter
from proxy.logs.serving_output import log_handler


@contextmanager
def attached_handler(handler: logging.Handler) -> Iterator[None]:
    """Send a handler all records at or above its level, including those below the node's own log level."""
    root = logging.getLogger()
    _attached[handler] = root.level if not _attached else next(iter(_attached.values()))
    root.addHandler(handler)
    root.setLevel(min(root.level, handler.level))
    try:
        yield
    finally:
        node_level = _attached.pop(handler)
        root.removeHandler(handler)
        root.setLevel(min([node_level, *(other.level for other in _attached)]))


_attached: dict[logging.Handler, int] = {}
"""The handlers added by `attached_handler`, and the root logger's level without them."""


_destinations: WeakSet[logging.Handler] = WeakSet()
"""The handlers that get the node's own level. The root level may be lower while a client streams the log."""


def add_destination(handler: logging.Handler) -> None:
    """Send a handler all records at or above the node's log level, also after that has changed."""
    root = logging.getLogger()
    handler.setLevel(next(iter(_attached.values()), root.level))
    _destinations.add(handler)
    root.addHandler(handler)


def set_log_level(level: str) -> None:
    """Log messages of this level and above."""
    node_level = logging.getLevelNamesMapping()[level.upper()]
    _attached.update(dict.fromkeys(_attached, node_level))
    for destination in _destinations:
        destination.setLevel(node_level)
    logging.getLogger().setLevel(min([node_level, *(handler.level for handler in _attached)]))


class RecentLogs(logging.Handler):
    """A buffer of the most recent log records at or above the node's log level."""

    def __init__(self) -> None:
        super().__init__()
        self._records: deque[logging.LogRecord] = deque(maxlen=RECENT_LINES)

    @override
    def emit(self, record: logging.LogRecord) -> None:
        attributes = {name: getattr(record, name) for name in ("created", "levelname", "levelno", "name")}
        self._records.append(logging.makeLogRecord({**attributes, "msg": record.getMessage()[:RECENT_CHARS]}))

    def latest(self, level: int, count: int) -> list[logging.LogRecord]:
        """Return the most recent records at or above a level, oldest first."""
        records = [record for record in tuple(self._records) if record.levelno >= level]
        return records[max(0, len(records) - count) :]


RECENT_LINES = 1000
RECENT_CHARS = 2000
recent_logs = RecentLogs()


def setup_logging(level: str, *, as_json: bool = False) -> None:
    """Send every logger's lines to stderr, and buffer the most recent ones."""
    handler = log_handler()
    handler.setFormatter(JsonFormatter() if as_json else KeyValueFormatter())
    logging.captureWarnings(as_json)
    logging.getLogger().handlers.clear()
    add_destination(handler)
    add_destination(recent_logs)
    set_log_level(level)
    # aiohttp warns of connections that our own shutdown closes.
    logging.getLogger("aiohttp.access").setLevel(logging.ERROR)
