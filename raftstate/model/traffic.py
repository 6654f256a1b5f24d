"""What a sidecar reports to its agent about the calls to its app, and about calls of its app that it refused itself.

Counters only grow while the sidecar runs.
"""

from __future__ import annotations

from collections.abc import Iterable

from raftstate.model.intention import ENFORCE
from raftstate.model.wire import Wire

LATENCY_BOUNDS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""Upper bounds of the latency histogram's buckets; the last bucket has none."""
REQUESTS_MAX = 128
"""Different requests that are noted of one caller: as many as an intention may have permissions."""
CALLERS_MAX = 1000
"""Calling services that one sidecar reports."""


class Refusal(Wire, frozen=True):
    """Why calls of a service were refused last."""

    reason: str = ""
    """``denied``: by an intention or the default policy; ``limited``: there were too many; ``unavailable``: the
    caller's sidecar sent them to no instance; ``revoked``: it did so because its own identity is revoked."""
    intention_id: str = ""
    """Empty when the default policy refused."""
    text: str = ""
    """A sentence for people."""


class SeenRequest(Wire, frozen=True):
    """Requests of one method and path that reached the app."""

    method: str = ""
    path: str = ""
    """In normal form, escaped, without the query. Both are empty for requests that were not noted: the sidecar was
    not asked to, they were too many, or no permission can cover them."""
    last: float = 0.0
    """Seconds since the epoch."""


UNNOTED = ("", "")
"""Method and path of requests that were not noted."""


def joined_requests(parts: Iterable[Iterable[SeenRequest]]) -> tuple[SeenRequest, ...]:
    """Return the requests that several sidecars or processes have noted of one caller."""
    found: dict[tuple[str, str], float] = {}
    for part in parts:
        for one in part:
            key = (one.method, one.path)
            if key not in found and len(found) >= REQUESTS_MAX:
                key = UNNOTED
            found[key] = max(found.get(key, 0.0), one.last)
    return tuple(SeenRequest(*key, last) for key, last in found.items())


class CallerCounts(Wire, frozen=True, omit_defaults=True):
    """The calls of one service to a sidecar's app, since the sidecar's start."""

    source: str
    protocol: str = "tcp"
    calls: int = 0
    """Calls that were admitted: requests of an HTTP app, else connections."""
    errors: int = 0
    """Admitted calls that failed: status 5xx, a failing gRPC status, no response, or an app that is down."""
    refusals: int = 0
    active: int = 0
    """Connections that are open."""
    latency: tuple[int, ...] = ()
    """Requests by bucket of their duration; empty for TCP."""
    last_call: float = 0.0
    """When a call was last noticed, seconds since the epoch; 0: never."""
    last_refusal: float = 0.0
    refused_by: Refusal = Refusal()
    audited: int = 0
    """Admitted calls that would have been refused but for the audit mode."""
    last_audited: float = 0.0
    audited_by: Refusal = Refusal()
    requests: tuple[SeenRequest, ...] = ()
    destination: str = ""
    """Of calls that the caller's own sidecar refused, or that a terminating gateway led out: the service that they
    were for. Empty: they came to the app beside the sidecar."""
    last_error: float = 0.0
    """When an admitted call was last noticed to fail, seconds since the epoch; 0: never. This and ``failed_by`` are
    sent only to an agent that asks for them by ``Watch.details``: those of older releases refuse them."""
    failed_by: str = ""
    """How most of the calls that were new then had failed: ``api-1 answered 500``."""


class LeftOut(Wire, frozen=True):
    """An instance to which a sidecar sends none of its app's calls for a while, because they failed there."""

    service: str
    instance: str
    reason: str = ""
    """``answered 500 too often in a row``."""
    until: float = 0.0
    """Seconds since the epoch."""


class SidecarTraffic(Wire, frozen=True, omit_defaults=True):
    """A sidecar's report: the callers whose counts have changed since the last report that the agent has taken."""

    since: float
    """When the counters began, seconds since the epoch; it tells one run of a sidecar from the next."""
    callers: tuple[CallerCounts, ...] = ()
    mode: str = ENFORCE
    """How the sidecar takes its intentions, one of ``raftstate.model.intention.MODES``."""
    refused: tuple[CallerCounts, ...] = ()
    """Calls of the sidecar's own app that it sent to no instance, by destination; those that have changed."""
    whole: bool = True
    """Whether admitted calls are counted, too. An Envoy reports only those that intentions deny."""
    left_out: tuple[LeftOut, ...] = ()
    """All instances that are left out now."""


class Tap(Wire, frozen=True):
    """Which calls somebody wants to see as they happen. Empty fields match every call."""

    id: str
    """Made by the node that was asked."""
    service: str
    """The service that is called."""
    source: str = ""
    """The calling service, or one of its instances."""
    path: str = ""
    """Beginning of the request's path."""
    method: str = ""
    status: str = ""
    """An HTTP status, or its class such as ``5xx``."""


class TappedCall(Wire, frozen=True):
    """One call that has ended, as its callee's sidecar saw it."""

    time: str
    """When it ended, RFC 3339."""
    source: str
    source_instance: str
    destination: str
    instance: str
    protocol: str
    method: str
    path: str
    """Without the query, which may contain secrets."""
    status: int
    """0 without a response: of TCP, or where the call was cut."""
    outcome: str
    """``app``, or the reason why the sidecar ended it: ``denied``, ``cut``, ``app-down``, ``timeout``, …"""
    duration_ms: float
    missed: int = 0
    """Calls that were left out before this one, because there were too many."""


def matches(tap: Tap, call: TappedCall) -> bool:
    """Whether somebody wants to see this call."""
    return (
        tap.service == call.destination
        and (not tap.source or tap.source in (call.source, call.source_instance))
        and call.path.startswith(tap.path)
        and (not tap.method or tap.method == call.method)
        and (not tap.status or _has_status(tap.status, call.status))
    )


def _has_status(wanted: str, status: int) -> bool:
    return str(status)[:1] == wanted[0] if wanted.endswith("xx") else str(status) == wanted
