"""Rate limits of sidecars and gateways, and the reports through which several proxies share one limit."""

from collections.abc import Iterable

import msgspec

from raftstate.model.proxy.plan import Match
from raftstate.model.wire import Wire

CLIENT, CALLER, HEADER, CLAIM = "client", "caller", "header", "claim"
PER = ("", CLIENT, CALLER, HEADER, CLAIM)
"""What a limit is keyed by: the client address, the calling service, a header value or a JWT claim.

Empty counts all requests together.
"""


class RequestLimit(Wire, frozen=True, omit_defaults=True):
    """A rate limit for matching requests."""

    requests_per_second: float
    requests_max_burst: int = 0
    """The burst size; 0 means one second's worth of requests, and at least one."""
    match: Match = Match()
    per: str = ""
    """One of :data:`PER`."""
    header: str = ""
    """The header name, if ``per`` is ``header``."""
    claim: tuple[str, ...] = ()
    """The claim's name or path, if ``per`` is ``claim``."""

    @property
    def burst(self) -> float:
        """The effective burst size."""
        return self.requests_max_burst or max(1.0, self.requests_per_second)


class RequestLimits(Wire, frozen=True, omit_defaults=True):
    """The limits of one configuration entry."""

    display_name: str = msgspec.field(name="Named")
    """The entry's display name, such as ``service-defaults 'api'``."""
    limits: tuple[RequestLimit, ...]
    first_only: bool = False
    """Whether a request counts only against the first limit that it matches, rather than against all of them."""
    shared: bool = False
    """Whether all instances share one limit. Otherwise each instance has its own."""
    entry: tuple[str, ...] = ()
    """The entry's kind and name."""


class Demand(Wire, frozen=True):
    """One proxy worker's recent demand for one key (a client, caller or value) of a shared limit."""

    limit: str
    """The limit's ID: the configuration entry's display name and the limit's position in that entry."""
    key: str
    requested: float = msgspec.field(name="Asked")
    """The request rate as a multiple of the limit."""
    admitted_s: float
    """The requests admitted since the last report, expressed in seconds at the limit's rate."""
    burst_s: float
    """The burst size, expressed in seconds at the limit's rate."""
    worker: int = 0
    """The worker that counted it."""


class LimitShare(Wire, frozen=True):
    """One proxy worker's share of a shared limit."""

    limit: str
    key: str
    share: float
    """A fraction from 0 to 1."""
    worker: int = 0


def limit_ids(entries: tuple[RequestLimits, ...]) -> tuple[str, ...]:
    """Return the IDs of the shared limits, as used in reports."""
    return tuple(
        f"{entry.display_name} {number}" for entry in entries if entry.shared for number in range(len(entry.limits))
    )


def merge_demands(before: Iterable[Demand], new: Iterable[Demand]) -> tuple[Demand, ...]:
    """Return the new demands, adding the admitted requests from an earlier report that was never read."""
    admitted = {(item.limit, item.key, item.worker): item.admitted_s for item in before}
    if not admitted:
        return tuple(new)
    return tuple(
        msgspec.structs.replace(
            item, admitted_s=item.admitted_s + admitted.get((item.limit, item.key, item.worker), 0.0)
        )
        for item in new
    )
