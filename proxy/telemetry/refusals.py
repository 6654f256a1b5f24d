"""Counts the outbound calls that this proxy rejected without sending them to any instance, by destination.

No other proxy sees these calls, so this one reports them. Calls that the destination's sidecar rejects are counted
there.
"""

import msgspec

from proxy.message.local_reply import RATE_LIMIT, LocalReply
from raftstate.model.proxy.plan import Plan
from raftstate.model.proxy.sidecar import SidecarSelf, SidecarUpstream
from raftstate.model.proxy.traffic import CALLERS_MAX, PLAIN_DENIAL, CallerCounts, Refusal, RefusalCause
from raftstate.model.values.listener_name import is_listener

TEXT_MAX = 500


class LocalRejections:
    """The locally rejected calls of one upstream, whose destination may change over time."""

    def __init__(self) -> None:
        self._counts: dict[tuple[str, str], CallerCounts] = {}
        self.revocation = ""
        """Why this proxy's own identity is revoked, which makes it reject every call; empty if not revoked."""
        self._plan: Plan | None = None
        self._only_service = ""
        """The only service that ``_plan`` routes to; empty if it routes to several."""

    def add(
        self,
        me: SidecarSelf,
        upstream: SidecarUpstream,
        routed_to: str,
        text: str,
        now: float,
        *,
        is_overflow: bool = False,
        kind: str = "",
        peer_cause: str = "",
    ) -> None:
        """Count a call. ``routed_to``: its route's service, if it has a route. ``text``: why it was rejected."""
        destination = self.destination(upstream, routed_to)
        if not destination:
            return
        if upstream.denied and not self.revocation:
            message = f"The upstream {upstream.name} resolves by port to {upstream.denied}, but no intention allows"
            reason = Refusal("denied", "", f"{message} {me.service} to call it.")
            cause = PLAIN_DENIAL
        else:
            message = f"The sidecar of {me.service} sent the call to no instance: {text[:TEXT_MAX]}."
            reason = Refusal("revoked" if self.revocation else "unavailable", "", message)
            entry = ("service-defaults", me.service) if is_overflow else ()
            detail = (self.revocation or text)[:TEXT_MAX]
            cause = RefusalCause(detail, entry, kind=kind or msgspec.UNSET, peer_cause=peer_cause or msgspec.UNSET)
        self._add(me.service, destination, upstream.protocol, reason, cause, now)

    def destination(self, upstream: SidecarUpstream, routed_to: str) -> str:
        """Return a call's destination service; empty for an unrouted call on a listener with several services."""
        name = upstream.denied or upstream.destination or upstream.name
        if not is_listener(name):
            return name
        if upstream.plan is not self._plan:
            services = _services_behind(upstream.plan)
            self._plan, self._only_service = upstream.plan, min(services) if len(services) == 1 else ""
        return routed_to or self._only_service

    def add_ingress(self, gateway: str, destination: str, reply: LocalReply, now: float) -> None:
        """Count an ingress request that a gateway rejected because of a rate limit or its JWT."""
        if reply.reason is RATE_LIMIT:
            text = f"Clients of {gateway} make too many requests to {destination}: the limit is {reply.message}."
            reason = Refusal("limited", "", text)
        else:
            reason = Refusal(
                "token", "", f"Requests to {destination} at {gateway} need a token, and {reply.message}."
            )
        cause = RefusalCause(entry=reply.entry, kind=reply.refusal_kind)
        self._add(gateway, destination, "http", reason, cause, now)

    def _add(
        self, source: str, destination: str, protocol: str, reason: Refusal, cause: RefusalCause, now: float
    ) -> None:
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
            refusal_cause=cause,
        )

    def report(self) -> tuple[CallerCounts, ...]:
        """Return the counts by destination."""
        return tuple(self._counts.values())


def _services_behind(plan: Plan | None) -> frozenset[str]:
    """Return the services that a plan routes to."""
    targets = plan.targets.values() if plan is not None else ()
    return frozenset(target.service for target in targets if not is_listener(target.service))
