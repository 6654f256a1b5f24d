"""``request-limits``: rate limits for a service or gateway, optionally per client, caller, header or claim.

The entry is named after the service or gateway, whose instances share each limit. This is a Lictor extension;
per-instance limits are in ``RateLimits`` of service-defaults, as in Consul.
"""

from typing import override

from raftstate.entries.http_validation import TOKEN
from raftstate.entries.kinds.definition import EditorHelp, Kind
from raftstate.entries.kinds.service_router import RequestSelector
from raftstate.entries.rate_limits import PER_SECOND_MAX
from raftstate.entries.schema import Entry, Problems
from raftstate.model.proxy.request_limits import CLAIM, HEADER, PER, RequestLimit, RequestLimits

LIMITS_MAX = 32
PER_SECOND_MIN = 1 / 3600


class LimitSchema(RequestSelector, frozen=True):
    """One of ``Limits``."""

    requests_per_second: float = 0.0
    requests_max_burst: int = 0
    per: str = ""
    header: str = ""
    claim: tuple[str, ...] = ()

    @override
    def input_problems(self) -> Problems:
        if not PER_SECOND_MIN <= self.requests_per_second <= PER_SECOND_MAX:
            yield "RequestsPerSecond", f"{self.requests_per_second:g} is not between 1/3600 and {PER_SECOND_MAX}"
        if not 0 <= self.requests_max_burst <= PER_SECOND_MAX:
            yield "RequestsMaxBurst", f"{self.requests_max_burst} is not between 0 and {PER_SECOND_MAX}"
        per = self.per.lower()
        if per not in PER:
            known = ", ".join(PER[1:])
            yield "Per", f"{self.per[:80]!r} is not one of {known}; omit it to count all requests together"
        if per == HEADER and not TOKEN.fullmatch(self.header):
            yield "Header", f"{self.header[:80]!r} is not a valid header name"
        if per != HEADER and self.header:
            yield "Header", f"requires Per = {HEADER!r}; to limit only requests that have a header, use Match"
        if (per == CLAIM) is not bool(self.claim and all(self.claim)):
            yield "Claim", f"must name a claim if Per = {CLAIM!r}, and must be omitted otherwise"


class LimitsEntry(Entry, frozen=True):
    """``request-limits``"""

    limits: tuple[LimitSchema, ...] = ()

    @override
    def input_problems(self) -> Problems:
        if not self.limits:
            yield "Limits", "must not be empty: to remove all limits, delete the entry"
        if len(self.limits) > LIMITS_MAX:
            yield "Limits", f"has {len(self.limits)} items; the maximum is {LIMITS_MAX}"


def limits_of(name: str, entry: LimitsEntry) -> RequestLimits:
    """Return an entry's limits in the form that sidecars receive."""
    limits = [
        RequestLimit(
            limit.requests_per_second,
            limit.requests_max_burst,
            limit.http,
            limit.per.lower(),
            limit.header,
            limit.claim,
        )
        for limit in entry.limits
        if limit.requests_per_second > 0
    ]
    return RequestLimits(f"request-limits {name!r}", tuple(limits), shared=True, entry=("request-limits", name))


REQUEST_LIMITS = Kind(
    "request-limits",
    LimitsEntry,
    read="service",
    write="service",
    level=1,
    needs_http="rate limits apply only to HTTP requests",
    reserved_names={"*": "must name one service or gateway"},
    editor=EditorHelp(
        label="Request limits",
        description="Rate limits that all instances of a service or gateway share.",
        fields={
            "RequestsPerSecond": "the sustained rate; RequestsMaxBurst is the burst size",
            "Per": "client, caller, header or claim: each gets its own limit; omit to count all requests together",
            "Match.HTTP": "PathPrefix, PathExact, PathRegex, Methods, Header: which requests count",
        },
        template={"Limits": [{"Per": "client", "RequestsPerSecond": 10, "RequestsMaxBurst": 20}]},
    ),
)
