"""The two log formats of agents and proxies: ``key=value`` pairs, and JSON."""

import json
import logging
import traceback
from collections.abc import Callable
from typing import override

from proxy.logs.console import format_notes, note_format
from proxy.logs.serving_output import log_handler
from raftstate.model.values.times import format_time

_LEVELS = {"WARNING": "warn", "CRITICAL": "crit"}


def quoted(text: str) -> str:
    """Format text as a log value: quoted if necessary, and always on one line."""
    if text and text.isprintable() and not any(character in text for character in ' "=\\'):
        return text
    escaped = text.replace("\\", "\\\\").replace('"', '\\"')
    return f'"{escape_unprintable(escaped)}"'


def escape_unprintable(text: str) -> str:
    """Return text with unprintable characters escaped. It imports no codec, which would need a file descriptor."""
    return "".join(char if char.isprintable() else repr(char)[1:-1] for char in text)


def _trace_of(record: logging.LogRecord) -> str:
    if not record.exc_info or record.exc_info[1] is None:
        return ""
    try:
        lines = traceback.format_exception(record.exc_info[1])
    except OSError, ImportError:  # it imports modules, which needs a file descriptor
        lines = _errors_without_frames(record.exc_info[1], set())
    return "".join(lines)[-4000:]


def _errors_without_frames(error: BaseException | None, seen: set[int]) -> list[str]:
    """Return a line for each error that a traceback shows: the causes, the error, and then a group's members."""
    if error is None or id(error) in seen:
        return []
    seen.add(id(error))
    cause = error.__cause__ if error.__suppress_context__ else error.__context__
    lines = [*_errors_without_frames(cause, seen), f"{type(error).__name__}: {error}\n"]
    if isinstance(error, BaseExceptionGroup):
        for member in error.exceptions:
            lines += _errors_without_frames(member, seen)
    return lines


class _Labeled(logging.Formatter):
    def __init__(self, label: Callable[[], str] = str) -> None:
        """``label`` returns what precedes each message, such as the name of a worker."""
        super().__init__()
        self.label = label


class KeyValueFormatter(_Labeled):
    """``time=… level=… from=… msg=…``, and ``trace=…`` with the traceback of an exception."""

    @override
    def format(self, record: logging.LogRecord) -> str:
        level = _LEVELS.get(record.levelname, record.levelname.lower())
        message = quoted(self.label() + record.getMessage())
        line = f"time={format_time(record.created, 'milliseconds')} level={level} from={record.name} msg={message}"
        if trace := _trace_of(record):
            line += f" trace={quoted(trace)}"
        return line


class JsonFormatter(_Labeled):
    """One JSON object per line, with the fields of Consul's log."""

    @override
    def format(self, record: logging.LogRecord) -> str:
        fields = {
            "@level": _LEVELS.get(record.levelname, record.levelname.lower()),
            "@message": self.label() + record.getMessage(),
            "@module": record.name,
            "@timestamp": format_time(record.created, "milliseconds"),
        }
        if trace := _trace_of(record):
            fields["trace"] = trace
        return json.dumps(fields)


def json_line(message: object) -> str:
    """Format a message that does not come from a logger."""
    return JsonFormatter().format(logging.makeLogRecord({"name": "lictor", "levelname": "INFO", "msg": message}))


def use_json() -> None:
    """Make JSON the format of this process's notes, status lines and `proxy_handler`."""
    format_notes(json_line)


def uses_json() -> bool:
    """Whether `use_json` was called."""
    return note_format() is json_line


def proxy_handler(label: Callable[[], str] = str) -> logging.Handler:
    """Return a handler for standard error, in this process's format."""
    handler = log_handler()
    handler.setFormatter(JsonFormatter(label) if uses_json() else KeyValueFormatter(label))
    return handler
