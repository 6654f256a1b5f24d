"""A fleet's calls, and what its instances do with them."""

from __future__ import annotations

import heapq
import math
import random
from typing import NamedTuple

from tests.simulation.fleet.cases import BLOCKING_S, NO_RESPONSE, QUEUE, App, Fleet
from tests.simulation.fleet.clock import START

REFUSED = 2
"""Instead of a status: nothing listens."""
GAVE_UP = 3
"""Instead of a status: the client's timeout has expired."""
QUICK_S = 0.001
SURGE_FACTOR = 5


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


def arrivals(fleet: Fleet, seconds: float, chance: random.Random) -> list[Call]:
    calls = []
    surge_start = START + fleet.warm_s
    at = START
    while at < START + seconds:
        rate = fleet.rate * (SURGE_FACTOR if surge_start <= at < surge_start + fleet.surge_s else 1)
        at += 1 / rate if fleet.is_regular else chance.expovariate(rate)
        caller = int(chance.random() * fleet.callers)
        work = math.exp(chance.gauss(0, fleet.spread))
        blocks_s = BLOCKING_S if chance.random() < fleet.long_polls else 0.0
        calls.append(Call(at, caller, work, _usual_status(fleet, chance.random()), blocks_s, chance.random()))
    return calls


def _usual_status(fleet: Fleet, draw: float) -> int:
    if draw < fleet.errors:
        return NO_RESPONSE if fleet.is_tcp else 500
    return 404 if draw < fleet.errors + fleet.client_errors else 200


class Server:
    """A running app. It serves its queue in order, and skips a call whose client cannot get the response in time."""

    def __init__(self, app: App, fleet: Fleet) -> None:
        self._app = app
        self._fleet = fleet
        self._fault_start = START + fleet.warm_s
        self._fault_end = self._fault_start + fleet.disturbance_s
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
        if call.status != 200:
            return Reply(call.status, soon, is_right=call.status == 404)
        work_s = app.work_s * call.work
        if fault == "slow":  # only until the disturbance ends
            work_s = min(work_s * app.degree, self._fault_end - now + work_s)
        return self._work(now, work_s, app.distance_s + call.blocks_s, deadline)

    def _work(self, now: float, work_s: float, delay_s: float, deadline: float) -> Reply:
        busy_until = self._busy_until
        workers = self._app.workers
        while busy_until and busy_until[0] <= now:
            heapq.heappop(busy_until)
        if workers and len(busy_until) >= workers:
            if self._fleet.when_full != QUEUE:
                return Reply(self._fleet.when_full, now + self._app.distance_s + QUICK_S)
            if busy_until[0] + work_s + delay_s > deadline:
                return Reply(GAVE_UP, deadline)
            now = heapq.heappop(busy_until)
        if workers:
            heapq.heappush(busy_until, now + work_s)
        end = now + work_s + delay_s
        if end > deadline and not self._fleet.is_tcp:
            return Reply(GAVE_UP, deadline)
        return Reply(200, end, is_right=True)
