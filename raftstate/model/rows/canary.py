"""A canary rollout, which moves a service's calls to a new version step by step. `node.server.traffic.canary` runs
it."""

from collections.abc import Mapping
from functools import reduce
from typing import Any, ClassVar, Final, Literal

from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from raftstate.model.values.outcomes import Outcomes
from raftstate.model.wire import Row, Wire

State = Literal["waiting", "running", "paused", "promoted", "rolled-back"]
WAITING: Final = "waiting"
"""The new version has not had a healthy instance yet."""
RUNNING: Final = "running"
PAUSED: Final = "paused"
PROMOTED: Final = "promoted"
ROLLED_BACK: Final = "rolled-back"


PauseCause = Literal["", "operator", "edit", "outage"]
BY_OPERATOR: Final = "operator"
BY_EDIT: Final = "edit"
"""Someone else has written the entries, so the leader leaves them alone."""
BY_OUTAGE: Final = "outage"
"""The stable version is failing too. This pause ends automatically."""


class Margin(Wire, frozen=True):
    """How much worse a measure must be to matter: by both the factor and the difference."""

    factor: float
    difference: float

    def is_exceeded(self, value: float, baseline: float) -> bool:
        """Whether a value is that much above a baseline."""
        return value >= max(baseline * self.factor, baseline + self.difference)


class Thresholds(Wire, frozen=True):
    """How much worse than the stable version the canary may be."""

    warm_up_s: float
    """For how long it may be slower in each step."""
    error_rate: Margin
    client_error_rate: Margin
    p50_ms: Margin
    p95_ms: Margin


DEFAULT_THRESHOLDS = Thresholds(45.0, Margin(1.5, 0.01), Margin(1.2, 0.1), Margin(1.5, 10.0), Margin(3.0, 100.0))
_WITHOUT_WARM_UP = replace(DEFAULT_THRESHOLDS, warm_up_s=0.0, client_error_rate=Margin(1.5, 0.25))
"""Those of a rollout that was stored without thresholds."""


class Schedule(Wire, frozen=True):
    """How the new version's share rises."""

    steps: tuple[float, ...]
    """Ascending percentages. The last is 100, which is the promotion."""
    every_s: float
    min_calls: int
    sticky: dict[str, str | bool] = {}
    """``Sticky`` of the splitter."""
    thresholds: Thresholds | UnsetType = UNSET
    """Unset if the rollout was started below level 6."""

    field_levels: ClassVar[Mapping[str, int]] = {"thresholds": 6}


class Sample(Wire, frozen=True):
    """The attempts that callers made at both versions in the same period."""

    stable: Outcomes = Outcomes()
    canary: Outcomes = Outcomes()

    @property
    def calls(self) -> int:
        """The attempts at either version."""
        return self.stable.calls + self.canary.calls

    def plus(self, other: Sample) -> Sample:
        """Return the sum of two samples."""
        return Sample(self.stable.plus(other.stable), self.canary.plus(other.canary))


class WarmUp(Wire, frozen=True):
    """The time that a canary has had since it was found slower in this step; see
    `node.server.traffic.canary.warm_up`."""

    spent_s: float = 0.0
    """The duration of the rounds in which it was still slower."""
    round_s: float = 0.0
    """The duration of the current round."""
    calls_needed: int = 0
    """The calls with which the current round can clear the canary; 0 if no round is open."""


class Progress(Wire, frozen=True):
    """What leaders have observed in the current step. It has durations but no times, so their clocks may differ."""

    elapsed_s: float = 0.0
    total: Sample = Sample()
    """Its latencies start again with each round of a `WarmUp`."""
    recent: tuple[Sample, ...] = ()
    """The samples of the last few observations, oldest first."""
    looks: int = 0
    """How often the versions have been compared since the rollout started."""
    usual_ms: float = 0.0
    """The stable version's median latency early in the rollout."""
    stable_instances: int = 0
    canary_instances: int = 0
    """Both count only healthy instances."""
    down_s: float = 0.0
    """For how long only the stable version has had healthy instances."""
    bypassed: int | None = None
    """If the canary's last sample had errors: the calls that the stable version has had since."""
    is_stale: bool = False
    """Whether reports have been missing since the canary's last call."""
    waits_for: str = ""
    """Why the step has not passed yet."""
    warm_up: WarmUp | UnsetType = UNSET

    field_levels: ClassVar[Mapping[str, int]] = {"warm_up": 6}

    @property
    def recent_total(self) -> Sample:
        """The sum of the recent samples."""
        return reduce(Sample.plus, self.recent, Sample())


class Canary(Row, frozen=True):
    """A service's current or last rollout."""

    service: str
    id: str
    selector: str
    """``KEY=VALUE`` in the metadata of the new version's instances."""
    stable_filter: str
    schedule: Schedule
    state: State = WAITING
    paused_by: PauseCause = ""
    reason: str = ""
    """Why it has this state."""
    step: int = 0
    """Counted from 1; 0 before the first step."""
    progress: Progress = Progress()
    rejected: tuple[str, ...] = ()
    """The selectors of the earlier versions that were rolled back."""
    saved_resolver: dict[str, Any] = {}
    """The resolver's fields that the service's first rollout has replaced."""
    entries_index: int = 0
    """The index at which it last wrote its entries. The state machine sets it."""

    @property
    def is_active(self) -> bool:
        """Whether it has not ended."""
        return self.state not in (PROMOTED, ROLLED_BACK)

    @property
    def thresholds(self) -> Thresholds:
        """The thresholds that apply. A rollout that stores none cannot store a warm-up either."""
        return self.schedule.thresholds or _WITHOUT_WARM_UP

    @property
    def weight(self) -> float:
        """The percentage of calls that the new version gets."""
        if self.state == PROMOTED:
            return 100.0
        return self.schedule.steps[self.step - 1] if self.step and self.is_active else 0.0
