"""Sends calls through real balancers to modeled instances, in virtual time."""

import heapq
import itertools
import math
import random
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial

from proxy.clusters.balancer import Balancer, BalancerOptions
from raftstate.model.proxy.sidecar import Endpoint


@dataclass(eq=False)
class App:
    latency_s: float = 0.02
    error_rate: float = 0.0
    error_status: int = 500
    workers: int = 10_000
    queues: bool = True
    """Whether a call waits for a worker. Otherwise it gets a 503."""
    weight: int = 1
    zone: str = ""
    busy_until: list[float] = field(default_factory=list)

    def serve(self, now, extra_s, chance):
        """Return the status of a call, and when it is sent."""
        if chance.random() < self.error_rate:
            return self.error_status, now + 0.001
        while self.busy_until and self.busy_until[0] <= now:
            heapq.heappop(self.busy_until)
        if len(self.busy_until) >= self.workers:
            if not self.queues:
                return 503, now + 0.001
            now = heapq.heappop(self.busy_until)
        end = now + self.latency_s * math.exp(chance.gauss(0, 0.2)) + extra_s
        heapq.heappush(self.busy_until, end)
        return 200, end


@dataclass
class Calls:
    apps: list[App] = field(default_factory=list)
    statuses: list[int] = field(default_factory=list)
    latencies_s: list[float] = field(default_factory=list)

    def to(self, *apps):
        return sum(app in apps for app in self.apps) / len(self.apps)

    def slower_than(self, seconds):
        return sum(latency_s > seconds for latency_s in self.latencies_s) / len(self.apps)

    @property
    def failed(self):
        return sum(status != 200 for status in self.statuses) / len(self.apps)


class Traffic:
    def __init__(self, apps, seed, callers=1, **options):
        self.chance = random.Random(seed)
        self.now = 1000.0
        self.apps = []
        self.balancers = [Balancer(self.chance.random, BalancerOptions(**options)) for _ in range(callers)]
        self._responses = []
        self._order = itertools.count()
        self.add(*apps)

    def add(self, *apps):
        self.apps += apps
        endpoints = [
            Endpoint("n", "h", port, "api", f"api-{port}", weight=app.weight, zone=app.zone)
            for port, app in enumerate(self.apps)
        ]
        for balancer in self.balancers:
            balancer.update(endpoints, self.now)

    def run(self, rate, seconds, extra_s: Callable[[], float] = float):
        """Send calls at a fixed rate. ``extra_s`` returns how much longer than usual the next call takes."""
        calls = Calls()
        for _ in range(round(rate * seconds)):
            self.now += 1 / rate
            while self._responses and self._responses[0][0] <= self.now:
                heapq.heappop(self._responses)[2]()
            instance = self.chance.choice(self.balancers).pick(self.now)
            instance.active += 1
            app = self.apps[instance.key.port]
            status, end = app.serve(self.now, extra_s(), self.chance)
            instance.stats.request_started(self.now)
            respond = partial(_respond, instance, status, self.now, end)
            heapq.heappush(self._responses, (end, next(self._order), respond))
            calls.apps.append(app)
            calls.statuses.append(status)
            calls.latencies_s.append(end - self.now)
        return calls


def _respond(instance, status, start, end):
    if status == 200:
        instance.stats.record_latency(start, end)
    instance.owner.responded(instance, status, end)
    instance.active -= 1
    instance.stats.request_ended(start)
