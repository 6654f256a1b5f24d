"""The callers that dial a redirected port of an app without mTLS, and that its sidecar therefore rejects. Pure."""

from collections.abc import Iterable

from msgspec.structs import replace

from raftstate.model.values.address import is_ip
from raftstate.model.wire import Wire

REJECTED_MAX = 16
"""How many callers one sidecar reports. Those seen least recently are dropped."""
CURRENT_S = 75.0
"""A caller is reported for this long after its last attempt, which covers one that tries once a minute."""
_ADDRESS_CHARS_MAX = 64


class RejectedCaller(Wire, frozen=True):
    """The recent connections from one address to one port."""

    address: str
    port: int
    connections: int = 1
    last_seen: float = 0.0
    """In seconds since the epoch."""
    pod: str = ""
    """``NAMESPACE/NAME``, if the agent has found a pod at the address."""


def merged_rejections(callers: Iterable[RejectedCaller]) -> tuple[RejectedCaller, ...]:
    """Sum the counts by address and port, within the size limits. The most recent come first."""
    found: dict[tuple[str, int], RejectedCaller] = {}
    for caller in sorted(callers, key=lambda item: -item.last_seen):
        key = caller.address, caller.port
        if key in found:
            found[key] = replace(found[key], connections=found[key].connections + caller.connections)
        elif len(caller.address) <= _ADDRESS_CHARS_MAX and is_ip(caller.address):
            found[key] = caller
    return tuple(found.values())[:REJECTED_MAX]


class RejectedCallers:
    """Counts rejected connections."""

    def __init__(self) -> None:
        self._callers: dict[tuple[str, int], RejectedCaller] = {}
        """Least recently seen first."""

    def record(self, address: str, port: int, now: float) -> None:
        """Count one connection."""
        old = self._callers.pop((address, port), None)
        earlier = old.connections if old is not None and now - old.last_seen <= CURRENT_S else 0
        self._callers[address, port] = RejectedCaller(address, port, earlier + 1, now)
        if len(self._callers) > REJECTED_MAX:
            del self._callers[next(iter(self._callers))]

    def current(self, now: float) -> tuple[RejectedCaller, ...]:
        """Return the recent callers."""
        return tuple(caller for caller in self._callers.values() if now - caller.last_seen <= CURRENT_S)
