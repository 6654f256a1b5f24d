"""A running canary, and its samples."""

from typing import Any

from msgspec.structs import replace

from node.server.traffic.canary.decision import Observation, decide
from raftstate.model.rows.canary import DEFAULT_THRESHOLDS, Canary, Sample, Schedule
from tests.support.traffic.canary import outcomes

NEW = Canary("shop", "id", "version=v2", "", Schedule((5.0, 25.0, 50.0, 100.0), 20.0, 100, {}, DEFAULT_THRESHOLDS))
RUNNING = replace(NEW, state="running", step=1)
LONG = replace(RUNNING, schedule=replace(NEW.schedule, every_s=3600.0))
GOOD = Sample(outcomes(380), outcomes(20))
IDLE = Sample()


def after(canary: Canary, seconds: int, sample: Sample, **fields: Any) -> Canary:
    """Observe the same every 2 s."""
    for _ in range(seconds // 2):
        if canary.is_active:
            canary = decide(canary, replace(Observation(2.0, sample, 1, 1), **fields))
    return canary
