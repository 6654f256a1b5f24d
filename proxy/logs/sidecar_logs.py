"""Attributes log lines to sidecars, in a process that runs several.

A sidecar's tasks, timers and poller all inherit the context of the task that started it.
"""

import logging
from contextvars import ContextVar
from typing import override

from proxy.logs.backlog import LogBacklog, printed
from proxy.logs.formats import proxy_handler

_label: ContextVar[str] = ContextVar("label", default="")
_backlog: ContextVar[LogBacklog | None] = ContextVar("backlog", default=None)


def log_as(instance: str, backlog: LogBacklog) -> None:
    """Attribute what the current task logs, and everything that it starts, to an instance."""
    _label.set(f"[{instance}] ")
    _backlog.set(backlog)


def label() -> str:
    """Return the prefix for the current sidecar's lines; empty if it has the process to itself."""
    return _label.get()


class _CurrentBacklog(logging.Handler):
    @override
    def emit(self, record: logging.LogRecord) -> None:
        if (backlog := _backlog.get()) is not None:
            backlog.handle(record)


def label_logs(level: int) -> None:
    """Set up this process's log: each line is labeled, and goes to the backlog of its sidecar only."""
    backlogs = _CurrentBacklog()
    logging.basicConfig(level=level, handlers=[proxy_handler(label), backlogs])
    printed.addHandler(backlogs)
