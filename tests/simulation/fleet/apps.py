"""A fleet's calls, and what its instances do with them."""

import heapq
import math
import random
from typing import NamedTuple

from tests.simulation.fleet.cases import BLOCKING_S, EXPENSIVE_FACTOR, NO_RESPONSE, OUTAGE_DELAY_S, QUEUE, App, Fleet
from tests.simulation.fleet.clock import START

REFUSED = 2
"""Instead of a status: nothing listens."""
GAVE_UP = 3
"""Instead of a status: the client's timeout has expired."""
QUICK_S = 0.001
SURGE_FACTOR = 5
COLD_S = 10.0
SESSION_S = 1.0
GREETING_S = 0.005
"""TCP connections that usually last ``SESSION_S`` get a response this soon. Shorter ones get it at their end."""
PAUSE_PERIODS = 6
"""A pausing app begins a pause after this many times its length."""


class Call(NamedTuple):
    at: float
    caller: int
    work: float
    """A factor for the app's time."""
    status: int
    """What a healthy app responds."""
    blocks_s: float
    luck: float
    """It fails at an app that fails more than this fraction of its calls."""


class Reply(NamedTuple):
    status: int
    at: float
    is_right: bool = False
    greeted_at: float = math.inf
    """When a TCP connection that stays open gets its first response."""


class Result(NamedTuple):
    app: int
    latency_s: float
    """Infinite if the call has failed, or its response is wrong."""


def result_of(call: Call, app: int, reply: Reply) -> Result:
    return Result(app, reply.at - call.at if reply.is_right else math.inf)


def arrivals(fleet: Fleet, seconds: float, chance: random.Random) -> list[Call]:
    calls = []
    disturbed_at = START + fleet.warm_s
    at = START
    while at < START + seconds:
        rate = fleet.rate * (SURGE_FACTOR if disturbed_at <= at < disturbed_at + fleet.surge_s else 1)
        at += 1 / rate if fleet.is_regular else chance.expovariate(rate)
        caller = int(chance.random() * fleet.callers)
        work = math.exp(chance.gauss(0, fleet.spread)) * (
            EXPENSIVE_FACTOR if chance.random() < fleet.expensive else 1
        )
        blocks_s = BLOCKING_S if chance.random() < fleet.long_polls else 0.0
        status = _usual_status(fleet, at - disturbed_at, chance.random())
        calls.append(Call(at, caller, work, status, blocks_s, chance.random()))
    return calls


def _usual_status(fleet: Fleet, disturbed_s: float, draw: float) -> int:
    has_statuses = fleet.shows_statuses or not fleet.is_tcp
    if 0 <= disturbed_s - OUTAGE_DELAY_S < fleet.outage_s:
        return 503 if has_statuses else NO_RESPONSE
    if draw < fleet.errors:
        return 500 if has_statuses else NO_RESPONSE
    return 404 if draw < fleet.errors + fleet.client_errors else fleet.healthy_status


class Server:
    """A running app. It serves its queue in order."""

    def __init__(self, app: App, fleet: Fleet) -> None:
        self._app = app
        self._fleet = fleet
        self._fault_start = START + fleet.warm_s + app.delay_s
        self._fault_end = START + fleet.warm_s + fleet.disturbance_s
        if app.fault == "cold":
            self._fault_end = min(self._fault_end, self._fault_start + COLD_S)
        self._busy_until: list[float] = []

    def serve(self, call: Call, now: float) -> Reply:
        app = self._app
        fault = app.fault if self._fault_start <= now < self._fault_end else ""
        deadline = call.at + call.blocks_s + self._fleet.timeout_s
        soon = now + app.distance_s + QUICK_S
        if fault == "starting":
            return Reply(REFUSED, soon)
        if fault == "hung":
            return Reply(GAVE_UP, deadline)
        if fault == "wrong" or (fault == "failing" and call.luck < app.degree):
            return Reply(app.status, soon)
        fails_late = call.status == 500 and self._fleet.errors_take_work
        if call.status != self._fleet.healthy_status and not fails_late:
            return Reply(call.status, soon, is_right=call.status == 404)
        work_s = app.work_s * call.work
        if fault in ("slow", "cold"):  # only until the fault ends
            work_s = min(work_s * app.degree, self._fault_end - now + work_s)
        elif fault == "pausing":
            work_s += max(0.0, app.degree - (now - self._fault_start) % (PAUSE_PERIODS * app.degree))
        return self._work(call.status, now, work_s, app.distance_s + call.blocks_s, deadline)

    def _work(self, status: int, now: float, work_s: float, delay_s: float, deadline: float) -> Reply:
        busy_until = self._busy_until
        workers = self._app.workers
        while busy_until and busy_until[0] <= now:
            heapq.heappop(busy_until)
        if workers and len(busy_until) >= workers:
            if self._fleet.when_full != QUEUE:
                return Reply(self._fleet.when_full, now + self._app.distance_s + QUICK_S)
            if not self._fleet.serves_abandoned and busy_until[0] + work_s + delay_s > deadline:
                return Reply(GAVE_UP, deadline)
            now = heapq.heappop(busy_until)
        if workers:
            heapq.heappush(busy_until, now + work_s)
        end = now + work_s + delay_s
        greeted_at = now + GREETING_S if self._fleet.is_tcp and self._app.work_s >= SESSION_S else math.inf
        if min(end, greeted_at) > deadline:
            return Reply(GAVE_UP, deadline)
        return Reply(status, end, is_right=status == self._fleet.healthy_status, greeted_at=greeted_at)
