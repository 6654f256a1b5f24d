"""Rules about canary rollouts."""

from __future__ import annotations

from collections.abc import Iterator

from node.observability.diagnosis.catalog.canaries import CANARY_PAUSED, CANARY_ROLLED_BACK, CANARY_RUNNING
from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.findings import Finding
from node.observability.diagnosis.rules import rule
from raftstate.model.rows.canary import PAUSED, ROLLED_BACK


@rule
def unpromoted_canaries(evidence: Evidence) -> Iterator[Finding]:
    """The rollouts that are in progress or have failed."""
    for row in evidence.canaries:
        if row.state == PAUSED:
            yield CANARY_PAUSED(service=row.service, version=row.selector, reason=row.reason)
        elif row.state == ROLLED_BACK:
            yield CANARY_ROLLED_BACK(service=row.service, version=row.selector, reason=row.reason)
        elif row.is_active:
            yield CANARY_RUNNING(service=row.service, version=row.selector, weight=f"{row.weight:g}")
