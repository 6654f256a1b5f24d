"""Requests that reached the app, by calling service, method and path: intentions are learnt from them.

They are noted only where the service's configuration asks for it, because that costs something for each request.
"""

from __future__ import annotations

from typing import Final

from proxy.authz import Request
from raftstate.model.traffic import CALLERS_MAX, REQUESTS_MAX, UNRECORDED, SeenRequest

PATH_MAX: Final = 512


class SeenRequests:
    """When each request was last seen."""

    def __init__(self) -> None:
        self._seen: dict[str, dict[tuple[str, str], float]] = {}

    def note(self, source: str, request: Request, now: float) -> None:
        """Note a request of the service ``source``. ``now``: seconds since the epoch."""
        key = UNRECORDED
        if not request.ambiguity:  # no permission covers an ambiguous path
            path = request.forward_target.partition("?")[0]
            if len(path) <= PATH_MAX:
                key = request.method, path
        self._put(source, key, now)

    def miss(self, source: str, now: float) -> None:
        """Note that ``source`` has sent requests of which nothing is known."""
        self._put(source, UNRECORDED, now)

    def _put(self, source: str, key: tuple[str, str], now: float) -> None:
        seen = self._seen.get(source)
        if seen is None:
            if len(self._seen) >= CALLERS_MAX:
                return
            seen = self._seen[source] = {}
        seen[key if key in seen or len(seen) < REQUESTS_MAX else UNRECORDED] = now

    def of(self, source: str) -> tuple[SeenRequest, ...]:
        """Return the requests of one service."""
        return tuple(SeenRequest(*key, last) for key, last in self._seen.get(source, {}).items())
