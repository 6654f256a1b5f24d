"""What each caller has recently cost this node."""

import time
from typing import NamedTuple

import msgspec

PERIOD_S = 300.0
PARTIES_MAX = 8192
"""Per period. Beyond it, the cheaper half is forgotten."""


class Party(NamedTuple):
    """Whom a request is charged to. Each field divides the share of the one before it."""

    node: str
    """The calling node, or the address of an HTTP or DNS client on another host."""
    accessor: str
    """The accessor ID of its ACL token, if it has one."""
    query: str
    """The name of a query, or an HTTP method and route."""


def node_at(own_node: str, address: str) -> str:
    """Return the name under which an HTTP or DNS client is charged: this node's if it is on this host."""
    is_local = address in ("local", "::1") or address.startswith("127.")
    return own_node if is_local else address


class Usage(msgspec.Struct, gc=False):
    """The cost of a party's requests."""

    requests: int = 0
    cpu_s: float = 0.0
    sent_bytes: int = 0
    waited_s: float = 0.0
    """Time in the queue."""
    rejected: int = 0

    def __add__(self, other: Usage) -> Usage:
        return Usage(*(getattr(self, name) + getattr(other, name) for name in self.__struct_fields__))


class Ledger:
    """Usage by party, in the current period and the one before it."""

    def __init__(self) -> None:
        self._period = 0.0
        self._usage: dict[Party, Usage] = {}
        self._earlier_usage: dict[Party, Usage] = {}

    def of(self, party: Party) -> Usage:
        """Return the record to add a party's cost to. Do not keep it across a wait."""
        if time.monotonic() // PERIOD_S != self._period:
            self._rotate()
        usage = self._usage.get(party)
        if usage is None:
            if len(self._usage) >= PARTIES_MAX:
                by_cost = sorted(self._usage.items(), key=lambda item: item[1].cpu_s)
                self._usage = dict(by_cost[PARTIES_MAX // 2 :])
            usage = Usage()
            self._usage[party] = usage
        return usage

    def recent(self) -> dict[Party, Usage]:
        """Return a copy of the usage in both periods."""
        self._rotate()
        totals: dict[Party, Usage] = {}
        for party, usage in (*self._earlier_usage.items(), *self._usage.items()):
            totals[party] = totals.get(party, Usage()) + usage
        return totals

    def _rotate(self) -> None:
        period = time.monotonic() // PERIOD_S
        if period != self._period:
            self._earlier_usage = self._usage if period == self._period + 1 else {}
            self._usage = {}
            self._period = period
