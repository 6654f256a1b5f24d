"""Sends a fleet's calls through real balancers."""

import heapq
import itertools
import math
import random
from collections.abc import Callable

from proxy.clusters.balancer import Balancer, Instance, Key
from proxy.clusters.cluster import Cluster
from proxy.errors import StreamRefused
from proxy.http.client import NO_CLIENT
from proxy.http.exchange import Exchange
from proxy.mux import frames
from proxy.mux.flow import MemoryBudget
from proxy.net.tasks import Tasks
from proxy.router.attempts import Attempts
from proxy.router.router import Router
from proxy.router.tcp import MAX_ATTEMPTS
from proxy.telemetry.metrics import Metrics
from proxy.telemetry.upstream import UpstreamTelemetry
from raftstate.model.proxy.sidecar import Endpoint
from tests.simulation.fleet.apps import GAVE_UP, REFUSED, Call, Reply, Result, Server, result_of
from tests.simulation.fleet.cases import NO_RESPONSE, Fleet
from tests.simulation.fleet.clock import CLOCK, START


class Mesh:
    """The callers' proxies, with default settings. This class stands in for their I/O."""

    def __init__(self, fleet: Fleet, seed: int) -> None:
        self._fleet = fleet
        self._servers = [Server(app, fleet) for app in fleet.apps]
        chance = random.Random(f"balancers {seed}")
        self._routers = [_router(fleet, chance) for _ in range(fleet.callers)]
        self._exchange = Exchange(NO_CLIENT, "http/1.1", START)
        self._exchange.method = b"GET" if fleet.is_idempotent else b"POST"
        self._events: list[tuple[float, int, Callable[..., None], tuple[object, ...]]] = []
        self._order = itertools.count()
        self._calls: list[Call] = []
        self._results: list[Result] = []

    def run(self, calls: list[Call]) -> list[Result]:
        self._calls = calls
        self._results = [Result(-1, math.inf)] * len(calls)
        for number, call in enumerate(calls):
            self._advance(call.at)
            CLOCK.now = call.at
            router = self._routers[call.caller]
            if self._fleet.is_tcp:
                self._connect(number, router.cluster, set())
            else:
                self._request(number, Attempts(router, self._exchange))
        self._advance(math.inf)
        return self._results

    def _advance(self, until: float) -> None:
        events = self._events
        while events and events[0][0] <= until:
            CLOCK.now, _, action, arguments = heapq.heappop(events)
            action(*arguments)

    def _send(self, number: int, instance: Instance, on_reply: Callable[..., None], *arguments: object) -> Reply:
        app = instance.key.port
        reply = self._servers[app].serve(self._calls[number], CLOCK.now)
        self._results[number] = result_of(self._calls[number], app, reply)
        heapq.heappush(self._events, (reply.at, next(self._order), on_reply, (number, reply.status, *arguments)))
        return reply

    # HTTP, as in `proxy.router.h1`

    def _request(self, number: int, attempts: Attempts) -> None:
        instance = attempts.pick()
        if instance is None:
            self._close(attempts, 503)
        elif self._send(number, instance, self._response, attempts).status != REFUSED:
            instance.owner.succeeded(instance)

    def _response(self, number: int, status: int, attempts: Attempts) -> None:
        if status == GAVE_UP:
            self._close(attempts, 0)
        elif status not in (REFUSED, NO_RESPONSE):
            attempts.responded(status)
            self._close(attempts, status)
        elif _retries(attempts, status):
            self._request(number, attempts)
        else:
            self._close(attempts, 503)

    def _close(self, attempts: Attempts, status: int) -> None:
        self._exchange.status = status
        attempts.close(self._exchange)

    # TCP, as in `proxy.router.tcp`

    def _connect(self, number: int, cluster: Cluster, tried: set[Key]) -> None:
        instance = cluster.balancer.pick(CLOCK.now, tried)
        if instance is None or len(tried) >= MAX_ATTEMPTS:
            return
        instance.active += 1
        instance.stats.waiting_connections += 1
        reply = self._send(number, instance, self._disconnected, cluster, instance, tried)
        if reply.status != REFUSED:
            instance.owner.succeeded(instance)
            instance.owner.shares.record_connection(instance.standing)
        if reply.status not in (REFUSED, NO_RESPONSE, GAVE_UP):
            at = min(reply.at, reply.greeted_at)
            heapq.heappush(self._events, (at, next(self._order), instance.stats.record_first_bytes, ()))
            if self._fleet.shows_statuses:
                arguments = instance.standing, reply.status, self._calls[number].at
                heapq.heappush(
                    self._events, (at, next(self._order), instance.owner.shares.record_first_status, arguments)
                )

    def _disconnected(self, number: int, status: int, cluster: Cluster, instance: Instance, tried: set[Key]) -> None:
        instance.active -= 1
        if status not in (REFUSED, NO_RESPONSE, GAVE_UP):
            instance.stats.record_latency(self._calls[number].at, CLOCK.now)
            return
        instance.stats.waiting_connections -= 1
        if status == REFUSED:
            cluster.report_unreachable(instance, "refused")
            self._connect(number, cluster, tried | {instance.key})
        else:
            instance.owner.shares.record_unanswered_connection(instance.standing, self._calls[number].at)


def _retries(attempts: Attempts, status: int) -> bool:
    if status == REFUSED:
        return attempts.refused(StreamRefused(frames.APP_DOWN, "refused"), replayable=True) is None
    attempts.report_lost("closed")
    return attempts.repeatable and attempts.retry_lost("closed", may_repeat_instance=False) is None


def _router(fleet: Fleet, chance: random.Random) -> Router:
    cluster = Cluster("api", Tasks("fleet"), MemoryBudget())
    cluster.balancer = Balancer(chance.random)
    endpoints = [Endpoint("n", "h", at, "api", f"api-{at}", weight=app.weight) for at, app in enumerate(fleet.apps)]
    cluster.balancer.update(endpoints, START)
    return Router(cluster, UpstreamTelemetry("api", Metrics(), None))
