"""Tracks the ports that a proxy closed while they had steady traffic. Pure: the time is passed in.

The kernel refuses connections to a closed port, so the proxy cannot count the clients that still use it. It reports
whether the port had traffic instead.
"""

from collections import deque
from collections.abc import Mapping

from msgspec.structs import replace

from raftstate.model.proxy.observations import CLOSED_PORTS_MAX, REGRESSION_S, ClosedPort

STEADY_TICKS, STEADY_S = 3, 60.0
"""Traffic is steady if at least ``STEADY_TICKS`` of the last ``STEADY_S`` seconds had any, and it has not stopped."""
GAP_FACTOR, STOPPED_S_MIN = 3.0, 5.0
"""Traffic has stopped after a pause of ``GAP_FACTOR`` times its average gap, and at least ``STOPPED_S_MIN``."""
PAST_S = 25.0
"""For how long the clients of a closed port are assumed to keep failing."""


class _Activity:
    """The last ticks at which a listener had traffic."""

    def __init__(self) -> None:
        self._total = 0
        self._times: deque[float] = deque(maxlen=STEADY_TICKS)

    def record(self, total: int, now: float) -> None:
        if total > self._total:
            self._times.append(now)
        self._total = total

    def restart(self) -> None:
        self._times.clear()

    def is_steady(self, now: float) -> bool:
        if len(self._times) < STEADY_TICKS or now - self._times[0] > STEADY_S:
            return False
        gap_s = (self._times[-1] - self._times[0]) / (STEADY_TICKS - 1)
        return now - self._times[-1] <= max(GAP_FACTOR * gap_s, STOPPED_S_MIN)


class PortHistory:
    """The traffic of a gateway's listeners or a sidecar's upstreams, and its recently closed ports."""

    def __init__(self, *, names_are_stable: bool = False) -> None:
        self._names_are_stable = names_are_stable
        self._ports: Mapping[str, int] = {}
        self._activity: dict[str, _Activity] = {}
        self._closed: list[tuple[ClosedPort, float]] = []
        """Closed ports and when they were closed, oldest first."""

    def record_traffic(self, listener: str, total: int, now: float) -> None:
        """Record a running total that grows with a listener's traffic. Call once a second."""
        self._activity.setdefault(listener, _Activity()).record(total, now)

    def record_client(self, port: int) -> None:
        """Record that a client has connected to one of the :meth:`unused_new_ports` and sent data."""
        self._closed = [
            (replace(item, new_port_used=True) if item.new_port == port else item, at) for item, at in self._closed
        ]

    def update(self, ports: Mapping[str, int], now: float) -> None:
        """Apply the current port of each listener."""
        before, self._ports = self._ports, ports
        still_open = set(ports.values())
        added = still_open - set(before.values()) - {ports[name] for name in before if name in ports}
        # An ingress-gateway names its listeners by port, so there a move looks like a removal and an addition.
        replacement = added.pop() if len(added) == 1 and not self._names_are_stable else 0
        for name, port in before.items():
            new_port = ports.get(name, replacement)
            if port in still_open:
                continue
            # Until a new port has a client, its listener's traffic is on connections to the previous port.
            was_used = port not in self.unused_new_ports(now)
            self._closed = [
                (replace(item, new_port=new_port) if item.new_port == port and not item.new_port_used else item, at)
                for item, at in self._closed
            ]
            activity = self._activity.setdefault(name, _Activity())
            self._closed.append((ClosedPort(name, port, new_port, was_used and activity.is_steady(now)), now))
            activity.restart()
        self._closed = [(item, at) for item, at in self._closed if item.port not in still_open][-CLOSED_PORTS_MAX:]
        self._activity = {name: activity for name, activity in self._activity.items() if name in ports}

    def closed_ports(self, now: float) -> tuple[ClosedPort, ...]:
        """Return the recently closed ports, including idle ones, which may have had traffic in another worker."""
        return tuple(
            replace(item, is_past=now - at >= PAST_S) for item, at in self._closed if now - at < REGRESSION_S
        )

    def unused_new_ports(self, now: float) -> set[int]:
        """Return the new ports that no client has used yet."""
        return {item.new_port for item in self.closed_ports(now) if item.new_port and not item.new_port_used}
