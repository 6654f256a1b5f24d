"""Records the requests that reach the app, by calling service, method and path, to suggest intentions.

Recording has a per-request cost, so it is done only if the service's configuration enables it.
"""

from __future__ import annotations

from typing import Final

from proxy.authz import Request
from raftstate.model.proxy.traffic import CALLERS_MAX, REQUESTS_MAX, UNRECORDED, ObservedRequest

PATH_MAX: Final = 512


class RequestRecorder:
    """Records when each combination of calling service, method and path was last seen."""

    def __init__(self) -> None:
        self._last_seen: dict[str, dict[tuple[str, str], float]] = {}

    def record(self, source: str, request: Request, now: float) -> None:
        """Record a request from the service ``source``. ``now`` is Unix time."""
        key = UNRECORDED
        if not request.ambiguity:  # no permission covers an ambiguous path
            path = request.forward_target.partition("?")[0]
            if len(path) <= PATH_MAX:
                key = request.method, path
        self._store(source, key, now)

    def record_gap(self, source: str, now: float) -> None:
        """Record that ``source`` sent requests while recording was off. They are stored under ``UNRECORDED``."""
        self._store(source, UNRECORDED, now)

    def _store(self, source: str, key: tuple[str, str], now: float) -> None:
        seen = self._last_seen.get(source)
        if seen is None:
            if len(self._last_seen) >= CALLERS_MAX:
                return
            seen = self._last_seen[source] = {}
        seen[key if key in seen or len(seen) < REQUESTS_MAX else UNRECORDED] = now

    def requests_from(self, source: str) -> tuple[ObservedRequest, ...]:
        """Return the requests of one service."""
        return tuple(ObservedRequest(*key, last) for key, last in self._last_seen.get(source, {}).items())
