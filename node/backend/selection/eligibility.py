"""Decides whether an instance gets new calls, for both proxies and all gateways. Pure.

Only a check of the app or of its node says that the app must not be called. A silent agent, or a sidecar that starts
or stops, says nothing about the app: such an instance is called if no healthy one is left.
"""

from collections.abc import Iterable
from enum import IntEnum

from node.backend.protocol.old_releases import last_ran_old_release
from raftstate.model.rows.catalog import (
    CRITICAL,
    ENVOY_DRAIN_REASON,
    LISTENING_CHECK,
    PASSING,
    SERF_HEALTH,
    SIDECAR_CHECK,
    STREAM_CHECK,
    TOKEN_CHECK_SUFFIX,
    WARNING,
    Check,
    InstanceHealth,
    is_pending,
)
from raftstate.model.rows.migration import CONSUL_HEALTH, LICTOR_HEALTH

_AGENT_CHECK_IDS = frozenset((SERF_HEALTH, CONSUL_HEALTH, LICTOR_HEALTH))
_SIDECAR_CHECK_NAMES = frozenset((STREAM_CHECK, SIDECAR_CHECK, LISTENING_CHECK))


class Eligibility(IntEnum):
    """When an instance gets new calls. Open calls go on in any case."""

    NEVER = 0
    LAST_RESORT = 1
    HEALTHY = 2


def eligibility(row: InstanceHealth, *, only_passing: bool = False, uses_failing: bool = False) -> Eligibility:
    """Return when an instance gets new calls. With ``only_passing``, a warning counts as a failure.

    ``uses_failing`` makes an instance that fails a check a last resort: the caller has set ``panic_threshold``,
    or the status may be stale.
    """
    weights = row.service.weights
    status = row.status()
    if status == PASSING:
        return Eligibility.HEALTHY if weights.passing > 0 else Eligibility.NEVER
    failures = (CRITICAL, WARNING) if only_passing else (CRITICAL,)
    if status not in failures and weights.warning > 0:
        return Eligibility.HEALTHY
    of_app = {check.status for check in row.checks if check.status != PASSING and _tests_app(check)}
    weight = weights.warning if WARNING in of_app else weights.passing
    if row.in_maintenance() or weight <= 0 or _is_rejected(row):
        return Eligibility.NEVER
    if uses_failing or of_app.isdisjoint(failures):
        return Eligibility.LAST_RESORT
    return Eligibility.NEVER


def most_eligible[T](rated: Iterable[tuple[T, Eligibility]]) -> list[T]:
    """Return the healthy items, or else the last resorts."""
    pairs = [(item, rating) for item, rating in rated if rating is not Eligibility.NEVER]
    best = max((rating for _, rating in pairs), default=None)
    return [item for item, rating in pairs if rating is best]


def _is_rejected(row: InstanceHealth) -> bool:
    """Whether the servers reject an instance's agent. Its sidecar then never learns of a new denial."""
    has_failed = any(check.check_id == SERF_HEALTH and check.status == CRITICAL for check in row.checks)
    return has_failed and last_ran_old_release(row.node)


def _tests_app(check: Check) -> bool:
    """Whether a check tests the app or its node, and not the agent or the sidecar."""
    return not (
        check.check_id in _AGENT_CHECK_IDS
        or check.name in _SIDECAR_CHECK_NAMES
        or check.check_id.endswith(TOKEN_CHECK_SUFFIX)
        or check.notes == ENVOY_DRAIN_REASON
        or is_pending(check)
    )
