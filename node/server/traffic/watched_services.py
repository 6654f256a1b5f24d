"""The services whose breakdown someone is watching. Agents report instances and routes only for these."""

from collections.abc import Iterable

SERVICES_MAX = 32


class WatchedServices:
    """Forgets a service ``ttl_s`` after its last request, or when too many others are newer. Times are monotonic."""

    def __init__(self, ttl_s: float) -> None:
        self._ttl_s = ttl_s
        self._requested: dict[str, tuple[float, float]] = {}
        """The times of each service's first and last request, the least recent first."""

    def add(self, services: Iterable[str], now: float) -> bool:
        """Record a request. Return whether any of the services was not watched yet."""
        before = self.names(now)
        for service in services:
            first, _ = self._requested.pop(service, (now, now))
            self._requested[service] = (first, now)
        self._requested = dict(list(self._requested.items())[-SERVICES_MAX:])
        return self.names(now) != before

    def names(self, now: float) -> tuple[str, ...]:
        """Return the watched services."""
        self._requested = {name: times for name, times in self._requested.items() if now - times[1] < self._ttl_s}
        return tuple(sorted(self._requested))

    def watched_s(self, service: str, now: float) -> float:
        """Return for how long a service has been watched."""
        first, _ = self._requested.get(service, (now, now))
        return now - first
