"""The port numbers at which a transparent app dials services, for ``lictor status``. Pure: the time is passed in."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from raftstate.model.observations import DIALED_PORTS_MAX, DialedPort
from raftstate.model.ports import WEB_PORT
from raftstate.model.sidecar import SidecarUpstream
from raftstate.model.transparent import port_of_upstream

REFUSED_S, DELIVERED_S = 60.0, 300.0
"""How long after its last connection a number is reported."""


class DialedPorts:
    """Records the numbers that select no declared port, by upstream. Times are seconds since the epoch."""

    def __init__(self) -> None:
        self.new: set[tuple[str, int]] = set()
        """The upstreams and numbers since the last tick."""
        self._dialed_at: dict[tuple[str, int], float] = {}

    def tick(self, now: float) -> None:
        """Record the ``new`` numbers, and forget the oldest beyond the limit."""
        for key in self.new:
            self._dialed_at.pop(key, None)
            self._dialed_at[key] = now
        self.new.clear()
        while len(self._dialed_at) > DIALED_PORTS_MAX:
            del self._dialed_at[next(iter(self._dialed_at))]

    def report(self, now: float, upstreams: Iterable[SidecarUpstream]) -> Iterator[DialedPort]:
        """Yield the recent numbers that still select no declared port of a service with instances."""
        specs = {spec.name: spec for spec in upstreams} if self._dialed_at else {}
        for (name, number), at in self._dialed_at.items():
            spec = specs.get(name)
            if spec is None or number in (WEB_PORT, *spec.ports) or port_of_upstream(name):
                continue
            if (spec.endpoints or any(spec.targets.values())) and now - at < (
                REFUSED_S if spec.ports else DELIVERED_S
            ):
                yield DialedPort(spec.destination, number, refused=bool(spec.ports))
