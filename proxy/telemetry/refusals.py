"""Counts the outbound calls that this proxy rejected without sending them to any instance, by destination.

No other proxy sees these calls, so this one reports them. Calls that the destination's sidecar rejects are counted
there.
"""

from __future__ import annotations

import msgspec

from proxy.message.local_reply import RATE_LIMIT, LocalReply
from raftstate.chain.listener_name import is_listener
from raftstate.model.plan import Plan
from raftstate.model.sidecar import SidecarSelf, SidecarUpstream
from raftstate.model.traffic import CALLERS_MAX, CallerCounts, Refusal

TEXT_MAX = 500


class LocalRejections:
    """The locally rejected calls of one upstream, whose destination may change over time."""

    def __init__(self) -> None:
        self._counts: dict[tuple[str, str], CallerCounts] = {}
        self.source_revoked = False
        """Whether this proxy's own identity is revoked, so that it rejects every call."""
        self._plan: Plan | None = None
        self._behind: frozenset[str] = frozenset()
        """The services of ``_plan``."""

    def add(self, me: SidecarSelf, upstream: SidecarUpstream, text: str, now: float) -> None:
        """Count a call. ``text`` is why it was rejected; ``now`` is Unix time."""
        if upstream.plan is not self._plan:
            self._plan, self._behind = upstream.plan, services_behind(upstream.plan)
        if destination := destination_of(upstream, self._behind, text):
            reason = _reason(me.service, upstream, text, "revoked" if self.source_revoked else "unavailable")
            self._add(me.service, destination, upstream.protocol, reason, now)

    def add_ingress(self, gateway: str, destination: str, reply: LocalReply, now: float) -> None:
        """Count an ingress request that a gateway rejected because of a rate limit or its JWT."""
        if reply.reason is RATE_LIMIT:
            text = f"Clients of {gateway} make too many requests to {destination}: the limit is {reply.message}."
            reason = Refusal("limited", "", text)
        else:
            reason = Refusal(
                "token", "", f"Requests to {destination} at {gateway} need a token, and {reply.message}."
            )
        self._add(gateway, destination, "http", reason, now)

    def _add(self, source: str, destination: str, protocol: str, reason: Refusal, now: float) -> None:
        key = (source, destination)
        counts = self._counts.get(key)
        if counts is None:
            if len(self._counts) >= CALLERS_MAX:
                return
            counts = CallerCounts(source, destination=destination)
        self._counts[key] = msgspec.structs.replace(
            counts,
            protocol=protocol,
            refusals=counts.refusals + 1,
            last_refusal=now,
            refused_by=reason,
        )

    def report(self) -> tuple[CallerCounts, ...]:
        """Return the counts by destination."""
        return tuple(self._counts.values())


def services_behind(plan: Plan | None) -> frozenset[str]:
    """Return the services that a plan routes to."""
    targets = plan.targets.values() if plan is not None else ()
    return frozenset(one.service for one in targets if not is_listener(one.service))


def destination_of(upstream: SidecarUpstream, behind: frozenset[str], text: str) -> str:
    """Return the service that a rejected call was for; empty if unknown.

    A gateway's listener may route to several services. Then it is the one with which the reason begins, if any.
    """
    named = upstream.denied or upstream.service or upstream.name
    if not is_listener(named):
        return named
    first = (text.partition(" of ")[2] if text.startswith("subset ") else text).partition(" ")[0]
    return first if first in behind else next(iter(behind)) if len(behind) == 1 else ""


def _reason(source: str, upstream: SidecarUpstream, text: str, code: str) -> Refusal:
    if upstream.denied and text == upstream.error:
        said = f"The port of the upstream {upstream.name} routes to {upstream.denied}, which no intention lets"
        return Refusal("denied", "", f"{said} {source} call.")
    return Refusal(code, "", f"The sidecar of {source} sent the call to no instance: {text[:TEXT_MAX]}.")
