"""How long the calls between two services wait for their responses, as one proxy measures it. Pure.

For HTTP, a *wait* lasts from the request to the end of its response. For TCP, it lasts from the client's last byte to
the first byte back, so one connection has many waits.
"""

from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from raftstate.model.values.latency import NO_LATENCY, Histogram

LONG_S = 1.0
"""Open calls are reported from this age on. A request of this length may be a long poll or a stream."""


class Waits(msgspec.Struct, frozen=True, array_like=True):
    """The waits of one pair of services, at one end. New fields must be added at the end."""

    source: str
    """Empty for plaintext callers."""
    destination: str
    is_inbound: bool
    """Whether the destination's proxy has measured them, and not the caller's."""
    is_tcp: bool = False
    ended: Histogram = NO_LATENCY
    open: Histogram = NO_LATENCY
    """The ages of the calls that are still waiting."""
    aside: Histogram = NO_LATENCY
    """Long requests to endpoints that have not been prompt. They are not in ``ended``."""
    open_aside: Histogram = NO_LATENCY
    queued_s: float = 0.0
    """The total time in the queue of a limit."""
    retried_s: float = 0.0
    """The total time before the last attempt of each call."""
    injected_s: float = 0.0
    """The total delay that ``request-tests`` entries have added."""
    latest: Histogram = NO_LATENCY
    """In a `WaitWindow`: the part of ``ended`` from its last few seconds."""

    @property
    def key(self) -> tuple[str, str, bool, bool]:
        """What distinguishes it from the other rows of a proxy."""
        return self.source, self.destination, self.is_inbound, self.is_tcp

    def plus(self, other: Waits) -> Waits:
        """Return the sum of two totals."""
        return replace(
            self,
            ended=self.ended.plus(other.ended),
            open=self.open.plus(other.open),
            aside=self.aside.plus(other.aside),
            open_aside=self.open_aside.plus(other.open_aside),
            queued_s=self.queued_s + other.queued_s,
            retried_s=self.retried_s + other.retried_s,
            injected_s=self.injected_s + other.injected_s,
        )

    def since(self, earlier: Waits | None) -> Waits:
        """Return the increase since an earlier total, with the calls that are open now."""
        if earlier is None:
            return self
        return replace(
            self,
            ended=self.ended.since(earlier.ended),
            aside=self.aside.since(earlier.aside),
            queued_s=max(0.0, self.queued_s - earlier.queued_s),
            retried_s=max(0.0, self.retried_s - earlier.retried_s),
            injected_s=max(0.0, self.injected_s - earlier.injected_s),
        )

    def without_open_calls(self) -> Waits:
        """Return what remains true after the process has exited."""
        return replace(self, open=NO_LATENCY, open_aside=NO_LATENCY)


class WaitWindow(msgspec.Struct, frozen=True, array_like=True):
    """The waits of one proxy in its last ``elapsed_s`` seconds. Pairs without calls are omitted."""

    elapsed_s: float = 0.0
    rows: tuple[Waits, ...] = ()


def merged_waits(rows: Iterable[Waits]) -> tuple[Waits, ...]:
    """Sum the totals of several upstreams or workers."""
    totals: dict[tuple[str, str, bool, bool], Waits] = {}
    for row in rows:
        total = totals.get(row.key)
        totals[row.key] = row if total is None else total.plus(row)
    return tuple(totals.values())
