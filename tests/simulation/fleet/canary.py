"""Runs a rollout with the real counters and the real decision.

Round robin would keep a bad version and a good one alike. So a bad canary must never be promoted, and a good one must
never be rolled back, even after a cold start or an outage of both versions.
"""

import math
import random
from dataclasses import replace

from node.server.traffic.canary.decision import Observation, decide
from proxy.http.counters import RouteCounters
from proxy.http.latency import bucket_of
from proxy.message.local_reply import APP
from raftstate.model.rows.canary import DEFAULT_THRESHOLDS, PROMOTED, Canary, Sample, Schedule
from tests.simulation.fleet.cases import Rollout
from tests.simulation.fleet.properties import WRONG_VERDICT, Measures

SCHEDULE = Schedule((5.0, 25.0, 50.0, 100.0), every_s=20.0, min_calls=100, thresholds=DEFAULT_THRESHOLDS)
INTERVAL_S = 2.0
OUTAGE_START_S = 10.0
COLD_FACTOR = 10.0
PATIENCE_S = 1200.0
GRPC_NOT_FOUND = 5
GRPC_UNAVAILABLE = 14


def measure(rollout: Rollout, seed: int) -> Measures:
    chance = random.Random(seed)
    canary = Canary("api", "id", "version=v2", "", SCHEDULE)
    elapsed_s = 0.0
    while canary.is_active and elapsed_s < PATIENCE_S:
        is_outage = OUTAGE_START_S <= elapsed_s < OUTAGE_START_S + rollout.outage_s
        current = replace(rollout, fault="slow", degree=COLD_FACTOR) if elapsed_s < rollout.cold_s else rollout
        sample = _sample(current, canary.weight / 100, chance, is_outage=is_outage)
        canary = decide(canary, Observation(INTERVAL_S, sample, stable_instances=1, canary_instances=1))
        elapsed_s += INTERVAL_S
    is_promoted = canary.state == PROMOTED
    if rollout.fault:
        return {(WRONG_VERDICT, "a bad canary is promoted"): float(is_promoted)}
    return {(WRONG_VERDICT, "a good canary is not promoted"): float(not is_promoted)}


def _sample(rollout: Rollout, weight: float, chance: random.Random, *, is_outage: bool) -> Sample:
    stable = RouteCounters()
    canary = RouteCounters()
    for _ in range(round(rollout.rate * INTERVAL_S)):
        counters = canary if chance.random() < weight else stable
        fault = rollout.fault if counters is canary else ""
        latency_s = rollout.work_s * math.exp(chance.gauss(0, rollout.spread))
        bucket = bucket_of(latency_s * rollout.degree if fault == "slow" else latency_s)
        status = _status(rollout, fault, chance, is_outage=is_outage)
        if rollout.is_grpc:
            counters.request(200, APP, b"%d" % status, bucket)
        else:
            counters.request(status, APP, b"", bucket)
    return Sample(stable.outcomes(), canary.outcomes())


def _status(rollout: Rollout, fault: str, chance: random.Random, *, is_outage: bool) -> int:
    if fault == "failing" and chance.random() < rollout.degree:
        return rollout.status
    if chance.random() < (0.5 if is_outage else rollout.errors):
        return GRPC_UNAVAILABLE if rollout.is_grpc else 503
    if chance.random() < rollout.client_errors:
        return GRPC_NOT_FOUND if rollout.is_grpc else 404
    return 0 if rollout.is_grpc else 200
