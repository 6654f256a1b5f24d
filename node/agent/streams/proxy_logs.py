"""The recent log lines of this node's sidecars and gateways. They outlive the process that logged them."""

import logging
from collections import deque
from collections.abc import Sequence

from msgspec.structs import replace

from raftstate.model.proxy.sidecar import LOG_CHARS_MAX, LOG_LINES_MAX, LogLine

PROXIES_MAX = 256
"""Maximum number of proxies whose logs are kept. The least recently updated log is dropped first."""
_TIME_MAX = 2.0**33


class ProxyLogs:
    """Log lines by service and instance, numbered in order of arrival."""

    def __init__(self) -> None:
        self._logs: dict[tuple[str, str], deque[tuple[int, LogLine]]] = {}
        self.last_number = 0

    def add(self, service: str, instance: str, lines: Sequence[LogLine]) -> None:
        """Keep the lines that a proxy has sent."""
        if not lines:
            return
        log = self._logs.pop((service, instance), deque(maxlen=LOG_LINES_MAX))
        self._logs[service, instance] = log
        for line in lines[-LOG_LINES_MAX:]:
            self.last_number += 1
            bounded = replace(line, time=min(max(line.time, 0.0), _TIME_MAX), text=line.text[:LOG_CHARS_MAX])
            log.append((self.last_number, bounded))
        if len(self._logs) > PROXIES_MAX:
            del self._logs[next(iter(self._logs))]

    def proxies(self, name: str) -> list[tuple[str, str]]:
        """Return the service and instance of each proxy that a service name or instance ID selects."""
        return [key for key in self._logs if name in key]

    def records(self, proxies: Sequence[tuple[str, str]], level: int, after: int = 0) -> list[logging.LogRecord]:
        """Return the lines at or above a level that arrived after line number ``after``, oldest first."""
        records = [
            _record(instance, line)
            for service, instance in proxies
            for number, line in self._logs[service, instance]
            if number > after and line.level >= level
        ]
        return sorted(records, key=lambda record: record.created)


def _record(instance: str, line: LogLine) -> logging.LogRecord:
    level = {"levelno": line.level, "levelname": logging.getLevelName(line.level)}
    return logging.makeLogRecord({"name": instance, "created": line.time, "msg": line.text, **level})
