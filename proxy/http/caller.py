"""The caller of inbound HTTP, of either version: who it is, and what becomes of its requests."""

from __future__ import annotations

import logging
from collections.abc import Awaitable, Callable

from proxy.authz import Decision, Request
from proxy.http.local_reply import OwnReply
from proxy.http.manager import ConnectionManager
from proxy.http.options import HttpStats
from proxy.http.replies import denial
from proxy.net.channel import Channel
from raftstate.model.identity import Identity

log = logging.getLogger("lictor.proxy.http")

Dial = Callable[[Channel], Awaitable[Channel]]
"""Opens a connection to the app with the given channel as its peer from the first byte. Raises ProxyError or
OSError."""
Decide = Callable[[Request], Decision]


class Caller:
    """Who has made a connection to the app, and how its requests are decided, sent on and counted."""

    def __init__(
        self,
        identity: Identity,
        dial: Dial,
        decide: Decide,
        stats: HttpStats,
        header: bytes = b"",
        on_done: Callable[[], None] | None = None,
    ) -> None:
        self.identity = identity
        self.dial = dial
        """Connects to the app when the first request needs it."""
        self.decide = decide
        """Authorizes each request when it becomes active."""
        self.stats = stats
        self.header = header
        """The value of ``x-forwarded-client-cert``."""
        self.on_done = on_done
        """Called once, at the end of the connection."""

    @property
    def source(self) -> tuple[str, str]:
        """Service and instance of the caller."""
        return self.identity.service, self.identity.instance

    def admit(
        self, request: Request, manager: ConnectionManager, now: float, *, delayed: bool
    ) -> Decision | OwnReply:
        """Return the decision by which a request is sent on, or what it gets from us.

        ``delayed``: it has met its injected fault already.
        """
        try:
            decision = self.decide(request)
        except Exception:  # whatever is wrong: deny
            log.exception("a request could not be decided and is refused")
            return OwnReply(500, "the request could not be decided", "denied")
        if not decision.allowed:
            if decision.status:
                return OwnReply(decision.status, decision.token_fault, "denied", for_outsiders=True)
            if decision.permissions and request.ambiguity:
                return OwnReply(400, request.ambiguity, "malformed")
            return OwnReply(*denial(manager.options.service, self.identity), "denied")
        service, faults, limiter = self.identity.service, manager.faults, manager.limiter
        if faults is not None and not delayed:
            fault = faults.pick(request, service)
            if fault is not None:
                return fault
        if limiter is not None:
            refused = limiter.refuse(request, service, now)
            if refused is not None:
                manager.on_limited(service, refused.text)
                return refused
        return decision

    def still_allowed(self, request: Request, sent: bytes) -> bool:
        """Whether a request under way is still allowed. ``sent`` is the target that the app received: where
        permissions apply now, it must equal the one they see."""
        request.under_way = True
        try:
            decision = self.decide(request)
        except Exception:  # whatever is wrong: deny
            log.exception("a request could not be decided again and is ended")
            return False
        finally:
            request.under_way = False  # equal requests may share it
        if not decision.allowed:
            return False
        target = request.forward_target.encode("latin-1")
        if decision.edit is not None:
            target = decision.edit.target(target)
        return not decision.permissions or target == sent
