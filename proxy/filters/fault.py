# mypy: disable-error-code="explicit-override"
"""Fault injection: delays and errors for some requests, until a set time."""

import asyncio
import random
import time
from collections.abc import Callable, Iterable

from proxy.authz import Request
from proxy.filters.context import FilterContext
from proxy.http.exchange import Exchange
from proxy.http.pipeline import Filter, Pause
from proxy.limits.rate_limiter import matches_any_path
from proxy.matching.conditions import Conditions
from proxy.message.local_reply import INJECTED_FAULT, LocalReply
from raftstate.model.proxy.request_tests import Fault, RequestTests


class InjectedFault:
    """One fault of a ``request-tests`` entry."""

    def __init__(self, fault: Fault, entry: RequestTests) -> None:
        self.fault = fault
        self.conditions = Conditions(fault.match)
        self.until = entry.until
        message = f"a fault injected by {entry.display_name}"
        self.reply = LocalReply(fault.status, INJECTED_FAULT, message) if fault.status else None
        """None if the request continues after the delay."""


class FaultFilter(Filter):
    """Applies the first fault that matches a request."""

    def __init__(
        self,
        entries: Iterable[RequestTests],
        random: Callable[[], float],
        clock: Callable[[], float],
        on_fault: Callable[[str], None] | None = None,
    ) -> None:
        """``clock`` returns Unix time."""
        self._random, self._clock = random, clock
        self._on_fault = on_fault
        self._faults = [InjectedFault(fault, entry) for entry in entries for fault in entry.faults]

    def pick(self, request: Request, caller: str) -> InjectedFault | None:
        """Return the first fault that matches a request from the service ``caller``, if any."""
        now = self._clock()
        for item in self._faults:
            fault = item.fault
            if now >= item.until or (fault.callers and caller not in fault.callers):
                continue
            matches = matches_any_path(item.conditions, request)
            if matches and self._random() * 100 < fault.percent:
                return item
        return None

    def on_request(self, exchange: Exchange) -> LocalReply | Pause | None:
        caller = exchange.client.identity.source
        choice = self.pick(exchange.request(), caller)
        if choice is None:
            return None
        if self._on_fault is not None:
            self._on_fault(caller)
        waits = exchange.client.counters.waits
        if waits is not None:
            waits.injected_s += choice.fault.delay_s
        return Pause(asyncio.sleep(choice.fault.delay_s, choice.reply)) if choice.fault.delay_s else choice.reply


def build(context: FilterContext) -> Filter | None:
    """Return the filter if faults are configured."""
    if not any(entry.faults for entry in context.tests):
        return None
    return FaultFilter(context.tests, random.random, time.time, context.on_fault)
