"""Rules about canary rollouts."""

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from node.backend.selection.proxy_settings import selector
from node.observability.diagnosis.catalog.canaries import (
    CANARY_LATER_VERSION,
    CANARY_PAUSED,
    CANARY_ROLLED_BACK,
    CANARY_RUNNING,
)
from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.findings import Finding
from node.observability.diagnosis.rules import rule
from raftstate.model.proxy.plan import Target
from raftstate.model.rows.canary import PAUSED, ROLLED_BACK, Canary
from raftstate.model.rows.catalog import InstanceHealth
from raftstate.model.values.filter import BadFilter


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


@rule
def versions_after_a_canary(evidence: Evidence) -> Iterator[Finding]:
    """The versions that the resolver of an ended rollout leaves without calls, although it has not tested them."""
    for row in evidence.canaries:
        resolver = evidence.entries.get(("service-resolver", row.service), {})
        with suppress(BadFilter):  # someone has edited the resolver, which has its own finding
            for version in _later_versions(row, resolver, evidence.rolled_out.get(row.service, ())):
                yield CANARY_LATER_VERSION(service=row.service, version=version)


def _later_versions(row: Canary, resolver: Mapping[str, Any], instances: Sequence[InstanceHealth]) -> list[str]:
    def versions(expression: str) -> set[str]:
        key = row.selector.partition("=")[0]
        selected = filter(selector(Target("", row.service, filter=expression)), instances)
        return {f"{key}={item.service.meta.get(key, '')}" for item in selected}

    default = (resolver.get("Subsets") or {}).get(resolver.get("DefaultSubset"), {})
    called = versions(default.get("Filter", ""))
    if not called:  # the calls fail over to the other versions
        return []
    return sorted(versions("") - called - versions(row.stable_filter) - {row.selector, *row.rejected})
