"""Fault injection: delays and errors for some of the requests to the app, until a set time."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from proxy.authz import Request
from proxy.http.local_reply import FAULT, OwnReply
from proxy.limits.rate_limiter import for_conditions
from proxy.matching.conditions import Conditions
from raftstate.model.request_tests import Fault, RequestTests


class RequestFaults:
    """Chooses the requests that meet a fault."""

    def __init__(
        self, entries: Iterable[RequestTests], random: Callable[[], float], clock: Callable[[], float]
    ) -> None:
        """``clock`` returns seconds since the epoch."""
        self._random, self._clock = random, clock
        self._faults: list[tuple[Fault, Conditions, float, OwnReply]] = [
            (fault, Conditions(fault.match), entry.until, _reply(fault, entry.named))
            for entry in entries
            for fault in entry.faults
        ]

    def pick(self, request: Request, caller: str) -> OwnReply | None:
        """Return the first fault that a request meets, if any."""
        now = self._clock()
        for fault, conditions, until, chosen in self._faults:
            if now >= until or (fault.callers and caller not in fault.callers):
                continue
            if not (conditions.always or conditions.hold(for_conditions(request))):
                continue
            if self._random() * 100 < fault.percent:
                return chosen
        return None


def _reply(fault: Fault, named: str) -> OwnReply:
    return OwnReply(fault.status, f"an injected fault, by {named}", FAULT, delay_s=fault.delay_s)
