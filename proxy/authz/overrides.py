"""Finds the intentions for instances that contradict the decision for their services. Pure."""

from collections.abc import Iterable

from proxy.authz.intentions import Decision, Policy
from raftstate.model.rows.intention import Intention
from raftstate.model.values.identity import Identity


def instance_overrides(
    policy: Policy, intentions: Iterable[Intention], source: Identity, service: str, instance: str
) -> list[Decision]:
    """Return the decisions that differ for some instances of a pair. ``policy`` is compiled from ``intentions``."""
    general = policy.decide(source, service, instance)
    overrides: dict[str, Decision] = {}
    for row in intentions:
        caller = source
        if not source.instance and row.source_service == source.service:
            caller = Identity(source.service, row.source_name, cluster=source.cluster, peer=source.peer)
        callee = instance
        if not instance and row.destination_service == service:
            callee = row.destination_name
        decision = policy.decide(caller, service, callee)
        if (decision.allowed, decision.permissions) != (general.allowed, general.permissions):
            overrides[decision.reason] = decision
    return list(overrides.values())
