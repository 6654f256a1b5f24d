"""Sends a fleet's calls through real balancers, and through plain round robin."""

from __future__ import annotations

import heapq
import itertools
import math
import random
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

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
from tests.simulation.fleet.apps import GAVE_UP, REFUSED, Call, Reply, Server, arrivals
from tests.simulation.fleet.cases import NO_RESPONSE, RECOVERY_S, Fleet
from tests.simulation.fleet.clock import CLOCK, START
from tests.simulation.fleet.properties import HARM, RECOVERY_ERRORS, RECOVERY_SHARES, Measures

CHECKED_CALLS = 200


class Result(NamedTuple):
    app: int
    is_right: bool
    is_rejected_unseen: bool = False
    """Whether a full app has rejected a TCP connection with a message, which a proxy takes for a response."""


def measure(fleet: Fleet, seed: int) -> Measures:
    start = START + fleet.warm_s
    end = start + fleet.disturbance_s
    last = end + RECOVERY_S + CHECKED_CALLS / fleet.rate if fleet.recovers else end
    calls = arrivals(fleet, last - START, random.Random(seed))
    mesh = Mesh(fleet, seed).run(calls)
    direct = round_robin(fleet, calls)
    disturbed = _window(calls, start, end)
    measures = {(HARM, "during the disturbance"): _harm(fleet, mesh[disturbed], direct[disturbed])}
    if fleet.recovers:
        measures[HARM, "in the whole run"] = _harm(fleet, mesh, direct)
        measures |= _recovery(fleet, seed, calls, mesh, direct, _window(calls, end + RECOVERY_S, last))
    return measures


def _harm(fleet: Fleet, mesh: list[Result], direct: list[Result]) -> float:
    """Return the added failures, less the unseen rejections of what a partly failing instance would have served."""
    failing = [(at, app) for at, app in enumerate(fleet.apps) if app.fault == "failing"]
    at_risk = sum((_share(direct, at) - _share(mesh, at)) * (1 - app.degree) for at, app in failing)
    unseen = _rejected_unseen(mesh) - _rejected_unseen(direct)
    excused = max(0.0, min(at_risk, unseen)) + _calls_to_notice(fleet) / len(mesh)
    return _failed(mesh) - _failed(direct) - excused


def _calls_to_notice(fleet: Fleet) -> int:
    """Return one call for each caller if an instance breaks while it already gets a distant one's calls."""
    has_moved = fleet.warm_s and len(fleet.apps) > 2 and any(app.distance_s for app in fleet.apps)
    return fleet.callers if has_moved and any(app.fault for app in fleet.apps) else 0


def _recovery(
    fleet: Fleet, seed: int, calls: list[Call], mesh: list[Result], direct: list[Result], window: slice
) -> Measures:
    """Compare with round robin and, where that differs, with the mesh in a run without the disturbance."""
    measures = _differences(fleet, mesh[window], direct[window])
    if all(value <= limit.value for (limit, _), value in measures.items()):
        return measures
    surge = _window(calls, START + fleet.warm_s, START + fleet.warm_s + fleet.surge_s)
    calm = Mesh(replace(fleet, disturbance_s=0), seed).run(calls[: surge.start] + calls[surge.stop :])
    skipped = len(calls) - len(calm)
    others = _differences(fleet, mesh[window], calm[window.start - skipped : window.stop - skipped])
    measures = {name: min(value, others[name]) for name, value in measures.items()}
    for at, app in enumerate(fleet.apps):
        name = (RECOVERY_SHARES, f"instance {at}")
        if app.distance_s and measures[name] > RECOVERY_SHARES.value:
            deserved = _share(_without_failures(fleet, seed, calls)[window], at)
            measures[name] = min(measures[name], deserved - _share(mesh[window], at))
    return measures


def _without_failures(fleet: Fleet, seed: int, calls: list[Call]) -> list[Result]:
    """Run with an unused failure budget, so that a distant instance gets only the share that its latency deserves."""
    apps = tuple(replace(app, workers=0, fault="") for app in fleet.apps)
    calls = [call if call.status == 404 else call._replace(status=200) for call in calls]
    return Mesh(replace(fleet, apps=apps), seed).run(calls)


def _differences(fleet: Fleet, results: list[Result], usual: list[Result]) -> Measures:
    measures = {(RECOVERY_ERRORS, ""): _failed(results) - _failed(usual)}
    for app in range(len(fleet.apps)):
        measures[RECOVERY_SHARES, f"instance {app}"] = _share(usual, app) - _share(results, app)
    return measures


def _window(calls: list[Call], start: float, end: float) -> slice:
    return slice(sum(call.at < start for call in calls), sum(call.at < end for call in calls))


def _failed(results: list[Result]) -> float:
    return sum(not result.is_right for result in results) / len(results)


def _rejected_unseen(results: list[Result]) -> float:
    return sum(result.is_rejected_unseen for result in results) / len(results)


def _result(fleet: Fleet, app: int, reply: Reply) -> Result:
    return Result(app, reply.is_right, fleet.is_tcp and reply.status == 503)


def _share(results: list[Result], app: int) -> float:
    return sum(result.app == app for result in results) / len(results)


def round_robin(fleet: Fleet, calls: list[Call]) -> list[Result]:
    """Each caller takes the instances in turn, by weight, and never retries."""
    servers = [Server(app, fleet) for app in fleet.apps]
    turns = [((turn + 0.5) / app.weight, at) for at, app in enumerate(fleet.apps) for turn in range(app.weight)]
    order = [at for _, at in sorted(turns)]
    callers = [itertools.islice(itertools.cycle(order), caller, None) for caller in range(fleet.callers)]
    results = []
    for call in calls:
        app = next(callers[call.caller])
        results.append(_result(fleet, app, servers[app].serve(call, call.at)))
    return results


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
        self._results = [Result(-1, is_right=False)] * len(calls)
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
        self._results[number] = _result(self._fleet, app, reply)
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
        if self._send(number, instance, self._disconnected, cluster, instance, tried).status != REFUSED:
            instance.owner.succeeded(instance)
            instance.owner.shares.record_connection(instance.standing)

    def _disconnected(self, number: int, status: int, cluster: Cluster, instance: Instance, tried: set[Key]) -> None:
        instance.active -= 1
        if status == REFUSED:
            cluster.report_unreachable(instance, "refused")
            self._connect(number, cluster, tried | {instance.key})
        elif status in (NO_RESPONSE, GAVE_UP):
            instance.owner.shares.record_unanswered_connection(instance.standing, self._calls[number].at)
        else:
            instance.stats.record_success(self._calls[number].at)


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
