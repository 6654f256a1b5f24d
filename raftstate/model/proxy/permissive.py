"""Permissive mTLS: what a sidecar that also accepts plaintext reports about the callers that still use it."""

from collections.abc import Iterable

from raftstate.model.wire import Wire

STRICT, PERMISSIVE = "strict", "permissive"
"""The values of ``MutualTLSMode``."""
CALLERS_MAX = 100
"""The maximum number of source addresses that one sidecar reports. Those seen least recently are dropped."""
NOTE_CHARS_MAX = 300


class PlaintextCaller(Wire, frozen=True):
    """The plaintext connections from one address since the sidecar became permissive."""

    address: str
    connections: int = 0
    active: int = 0
    last_seen: float = 0.0
    """When a connection was last opened or closed, in seconds since the epoch."""


class PlaintextReport(Wire, frozen=True):
    """The state of a permissive sidecar."""

    port: int
    callers: tuple[PlaintextCaller, ...] = ()
    note: str = ""
    """Why the sidecar does not listen on the port, so that it sees only redirected connections."""


class PlaintextCallers:
    """Counts plaintext connections by source address."""

    def __init__(self) -> None:
        self._callers: dict[str, PlaintextCaller] = {}
        """Least recently seen first."""

    def record(self, address: str, now: float, *, opened: int = 0, active: int = 0) -> None:
        """Add ``opened`` to an address's connections, and ``active`` to its open ones."""
        old = self._callers.pop(address, None) or PlaintextCaller(address)
        self._callers[address] = PlaintextCaller(address, old.connections + opened, max(0, old.active + active), now)
        if len(self._callers) > CALLERS_MAX:
            del self._callers[min(self._callers, key=lambda key: bool(self._callers[key].active))]

    def all(self) -> tuple[PlaintextCaller, ...]:
        """Return the callers."""
        return tuple(self._callers.values())


def merged_callers(callers: Iterable[PlaintextCaller]) -> tuple[PlaintextCaller, ...]:
    """Sum the counts by address. Connected callers come first, then the most recent."""
    found: dict[str, PlaintextCaller] = {}
    for item in callers:
        old = found.get(item.address) or PlaintextCaller(item.address)
        found[item.address] = PlaintextCaller(
            item.address,
            old.connections + item.connections,
            old.active + item.active,
            max(old.last_seen, item.last_seen),
        )
    return tuple(sorted(found.values(), key=lambda item: (not item.active, -item.last_seen)))


def merged_plaintext(reports: Iterable[PlaintextReport | None]) -> PlaintextReport | None:
    """Merge the reports of one sidecar's workers, within the size limits; None if it is strict."""
    if not (parts := [report for report in reports if report is not None]):
        return None
    callers = merged_callers(caller for part in parts for caller in part.callers)
    return PlaintextReport(parts[0].port, callers[:CALLERS_MAX], max(part.note for part in parts)[:NOTE_CHARS_MAX])
