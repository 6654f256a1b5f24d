"""Waits until the sidecars of a local cluster apply its current intentions, faults and healthy instances."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import msgspec

from cli.errors import CliError, UserFacingError
from cli.local.cluster.processes import RUNNING
from cli.local.cluster.supervisor import READY_TIMEOUT_S, Supervisor
from cli.local.cluster.workloads import SERVICE, Workload
from node.waiting import polls
from raftstate.model.proxy.applied_config import AppliedConfig

if TYPE_CHECKING:
    from node.api.client.results import Check, IntentionRow


_POLL_S = 0.05
_API_WAIT_S = 10.0


def settle(
    cluster: Supervisor,
    timeout_s: float = READY_TIMEOUT_S,
    *,
    health: bool = True,
    undeclared: Sequence[Workload] = (),
) -> None:
    """Wait for each sidecar that runs, and whose agent can reach a quorum. Raises UserFacingError.

    With ``health``, each running app must also be healthy for its callers. ``undeclared`` are further instances.
    """
    for _ in polls(timeout_s, _POLL_S, what="the sidecars to apply their configuration"):
        try:
            pending = next(_pending(cluster, health, undeclared), "")
        except UserFacingError as error:
            pending = str(error)
        if not pending:
            return
    raise CliError(f"the mesh has not settled after {timeout_s:g} s: {pending}. See: lictor status")


def _pending(cluster: Supervisor, health: bool, undeclared: Sequence[Workload]) -> Iterator[str]:
    """Yield what is not in effect yet."""
    from raftstate.entries.kinds.request_tests import REQUEST_TESTS, TestsEntry, tests_of

    nodes = cluster.connected_nodes()
    if not nodes:
        return
    yield from (f"{node} knows no leader" for node in nodes if not cluster.has_leader(node))
    instances = [item for item in cluster.layout.workloads if item.node in nodes and _has_sidecar(cluster, item)]
    instances += undeclared
    if not instances:
        return
    api = cluster.api(nodes[0], _API_WAIT_S)
    intentions = api.intentions.all().fetch()
    entries = api.config.entries(REQUEST_TESTS.name).fetch()
    tests = {entry["Name"]: (tests_of(entry["Name"], msgspec.convert(entry, TestsEntry)),) for entry in entries}
    checks = api.health.checks("critical").fetch()
    serving = [item for item in instances if item.command and item.port and not _in_maintenance(item, checks)]
    for instance in instances:
        fields = cluster.api(instance.node, _API_WAIT_S).agent.applied_config(instance.name).fetch()
        applied = msgspec.convert(fields, AppliedConfig)
        if not _has_intentions(instance, applied, intentions):
            yield f"{instance.name} has outdated intentions"
        if applied.tests != tests.get(instance.service, ()):
            yield f"{instance.name} has outdated faults"
        for upstream in applied.upstreams if health else ():
            expected = {item.name for item in serving if item.service == upstream.service}
            yield from (f"{name} is not healthy for {instance.name}" for name in expected - set(upstream.healthy))


def _has_sidecar(cluster: Supervisor, workload: Workload) -> bool:
    processes = {workload.process_name, workload.proxy or workload.name}
    return workload.role == SERVICE and all(cluster.state(name) == RUNNING for name in processes)


def _in_maintenance(instance: Workload, checks: list[Check]) -> bool:
    ids = ("_node_maintenance", f"_service_maintenance:{instance.name}")
    return any(check["Node"] == instance.node and check["CheckID"] in ids for check in checks)


def _has_intentions(instance: Workload, applied: AppliedConfig, rows: list[IntentionRow]) -> bool:
    names = (instance.service, instance.name, "*")
    stored = {(row["SourceName"], row["ModifyIndex"]) for row in rows if row["DestinationName"] in names}
    return stored == {
        (row.source_name, row.modify_index) for row in applied.intentions if row.destination_name in names
    }
