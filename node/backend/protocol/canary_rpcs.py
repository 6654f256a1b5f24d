"""The RPCs that change canary rollouts, and the form in which the API shows a rollout."""

from typing import Any, Literal, override

from msgspec.structs import replace

from node.backend.protocol.declarations import Callers, Need, OperatorRpc, Params, Retry, Reveals, Spec, Text
from node.errors import Refused
from raftstate.acl import WRITE
from raftstate.model.rows.canary import Canary, Margin, PauseCause, State
from raftstate.model.values.durations import format_duration
from raftstate.model.values.outcomes import Outcomes
from raftstate.model.wire import Wire, from_fields_of

Action = Literal["pause", "resume", "promote", "abort"]


class NewCanary(Wire, frozen=True):
    """A rollout to start. The fields are the flags of ``lictor canary start``."""

    to: str
    steps: tuple[float, ...] = (5.0, 25.0, 50.0, 100.0)
    every: str = "5m"
    min_calls: int = 100
    sticky: str = ""
    warm_up: str = ""
    error_margin: str = ""
    client_error_margin: str = ""
    p50_margin: str = ""
    p95_margin: str = ""


class VersionFigures(Wire, frozen=True):
    """One version in the current or last step. Each attempt counts as a call."""

    healthy_instances: int
    calls: int
    errors: int
    p50_ms: float
    p95_ms: float
    client_errors: int = 0


class CanaryStatus(Wire, frozen=True):
    """A service's current or last rollout."""

    service: str
    id: str
    to: str
    state: State
    paused_by: PauseCause
    reason: str
    waits_for: str
    weight: float
    step: int
    steps: tuple[float, ...]
    every: str
    min_calls: int
    sticky: dict[str, str | bool]
    stable: VersionFigures
    canary: VersionFigures
    warm_up: str = ""
    """Like the margins, in the form of `NewCanary`."""
    error_margin: str = ""
    client_error_margin: str = ""
    p50_margin: str = ""
    p95_margin: str = ""


class StartedCanary(Wire, frozen=True):
    """A new rollout, and the entries that it writes first."""

    status: CanaryStatus
    entries: tuple[dict[str, Any], ...] = ()
    warnings: tuple[str, ...] = ()


def status_of(canary: Canary) -> CanaryStatus:
    """Return a stored rollout as the API shows it."""
    progress = canary.progress
    thresholds = canary.thresholds
    return from_fields_of(
        CanaryStatus,
        canary,
        to=canary.selector,
        waits_for=progress.waits_for,
        weight=canary.weight,
        steps=canary.schedule.steps,
        every=format_duration(canary.schedule.every_s),
        min_calls=canary.schedule.min_calls,
        sticky=canary.schedule.sticky,
        stable=_figures(progress.stable_instances, progress.total.stable),
        canary=_figures(progress.canary_instances, progress.total.canary),
        warm_up=format_duration(thresholds.warm_up_s),
        error_margin=_rate_margin(thresholds.error_rate),
        client_error_margin=_rate_margin(thresholds.client_error_rate),
        p50_margin=_latency_margin(thresholds.p50_ms),
        p95_margin=_latency_margin(thresholds.p95_ms),
    )


def require_id(canary: Canary, id: str) -> None:
    """Raise Refused if another rollout has replaced the one with this ID. An empty ID stands for any."""
    if id and id != canary.id:
        text = f"nothing was changed: that rollout of {canary.service} was replaced by one to {canary.selector}"
        raise Refused(text, http_status=409)


def _rate_margin(margin: Margin) -> str:
    return f"{margin.factor:g}x,{margin.difference * 100:g}%"


def _latency_margin(margin: Margin) -> str:
    return f"{margin.factor:g}x,{format_duration(margin.difference / 1000)}"


def _figures(instances: int, outcomes: Outcomes) -> VersionFigures:
    p50_ms, p95_ms = (round(outcomes.latency.quantile_ms(share), 1) for share in (0.5, 0.95))
    return VersionFigures(instances, outcomes.calls, outcomes.errors, p50_ms, p95_ms, outcomes.client_errors)


def _spec(name: str) -> Spec:
    need = Need("service", WRITE)
    return Spec(name, Callers.DATACENTERS, need, Retry.IDEMPOTENT, on_leader=True, reveals=Reveals.NOTHING)


def _for_service(spec: Spec, params: Params) -> Spec:
    return replace(spec, permission=Need("service", WRITE, str(params.get("service", ""))))


class StartCanary(OperatorRpc[StartedCanary], frozen=True):
    """Start a rollout, which gets the request's ID."""

    spec = _spec("canary.start")
    service: Text
    request: NewCanary
    dry_run: bool = False
    request_id: str = ""

    @classmethod
    @override
    def spec_for(cls, params: Params) -> Spec:
        """It needs the same permission as the service's entries."""
        return _for_service(cls.spec, params)


class ChangeCanary(OperatorRpc[CanaryStatus], frozen=True):
    """Pause, resume or end a rollout."""

    spec = _spec("canary.change")
    service: Text
    action: Action
    id: str = ""
    """If set, the ID that the rollout must have."""

    @classmethod
    @override
    def spec_for(cls, params: Params) -> Spec:
        """See `StartCanary`."""
        return _for_service(cls.spec, params)


class ResetCanary(OperatorRpc[bool], frozen=True):
    """Delete an ended rollout, and restore the resolver. Returns whether there was one."""

    spec = _spec("canary.reset")
    service: Text

    @classmethod
    @override
    def spec_for(cls, params: Params) -> Spec:
        """See `StartCanary`."""
        return _for_service(cls.spec, params)
