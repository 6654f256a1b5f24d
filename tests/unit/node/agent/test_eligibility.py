"""Which instances get new calls: by their checks, through each kind of gateway, and while a status may be stale."""

import asyncio
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from node.agent.proxy_config.cache.sidecars import SidecarCache
from node.agent.proxy_config.mesh_gateway import _routes_of
from node.agent.proxy_config.plan_instances import PlanInstances
from node.agent.proxy_config.terminating_gateway import external_endpoints_of
from node.api.envoy.mesh_gateways import target_locality, through_gateways
from node.api.envoy.snapshot import only_in_service
from node.api.envoy.upstream_generations import revocations_for
from node.backend.interface import Contact, ViewEvent
from node.backend.selection.eligibility import Eligibility, eligibility
from node.backend.selection.proxy_settings import endpoints_of
from node.backend.state_reads.live_views import OUTDATED_AFTER_S, View
from node.observability.diagnosis.collector.targets import with_exclusion
from node.observability.diagnosis.instances import InstanceStatus
from raftstate.model.proxy.plan import Plan, Target
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream
from raftstate.model.proxy.sidecar_facts import DownReason, SidecarFacts
from raftstate.model.rows.catalog import (
    CRITICAL,
    LISTENING_CHECK,
    SERF_HEALTH,
    SIDECAR_CHECK,
    STREAM_CHECK,
    VERSION_META,
    WARNING,
    Check,
    InstanceHealth,
    Node,
    ServiceInstance,
    Weights,
)
from raftstate.model.rows.certificates import Revocation
from raftstate.model.rows.exported_instance import exported_instance
from raftstate.model.rows.mesh_gateway import GatewayPath, service_route
from raftstate.model.rows.migration import CONSUL_HEALTH
from raftstate.state.catalog_queries import health_connect
from tests.support.api.http_api import serving
from tests.support.promises import eventually
from tests.support.timing.virtual_time import in_virtual_time

NEVER, LAST_RESORT, HEALTHY = Eligibility
FAILS = Check("n", "http", status=CRITICAL, service_id="api")
WARNS = replace(FAILS, status=WARNING)
SILENT = Check("n", SERF_HEALTH)
STARTING = replace(FAILS, type="alias", definition=SidecarFacts(down_reason=DownReason.PENDING).to_definition())
MAINTENANCE = Check("n", "_node_maintenance")
WEIGHTLESS = Weights(1, 0)


def row(*checks: Check, port: int = 1, weights: Weights = Weights()) -> InstanceHealth:  # noqa: B008
    service = ServiceInstance("n", f"api-{port}", "api", port=port, weights=weights)
    return InstanceHealth(Node("n", "10.0.0.1"), service, checks)


@pytest.mark.parametrize(
    ("version", "when_silent"),
    [("0.1.0", NEVER), ("0.9.0", NEVER), ("0.14.0", NEVER), ("0.15.0", LAST_RESORT), ("1.0.0", LAST_RESORT)],
)
def test_a_rejected_node_is_no_last_resort_because_its_sidecars_miss_new_denials(
    version: str, when_silent: Eligibility
) -> None:
    node = Node("n", "10.0.0.1", meta={VERSION_META: version})
    assert eligibility(replace(row(), node=node)) is HEALTHY, "servers of the previous release accept it"
    silent = replace(row(SILENT), node=node)
    for seen in (silent, exported_instance(silent)):
        assert eligibility(seen) is eligibility(seen, uses_failing=True) is when_silent


def view_of(*rows: InstanceHealth) -> View:
    view = View("health.connect", {"service": "api"})
    view.apply(ViewEvent(1, True, {item.service.id: item for item in rows}))
    return view


@pytest.mark.parametrize(
    ("instance", "usual", "with_failing"),
    [
        (row(), HEALTHY, HEALTHY),
        (row(WARNS), HEALTHY, HEALTHY),
        (row(weights=WEIGHTLESS), HEALTHY, HEALTHY),
        (row(WARNS, weights=WEIGHTLESS), NEVER, NEVER),
        (row(WARNS, SILENT, weights=WEIGHTLESS), NEVER, NEVER),
        (row(weights=Weights(0, 1)), NEVER, NEVER),
        (row(FAILS), NEVER, LAST_RESORT),
        (row(FAILS, SILENT), NEVER, LAST_RESORT),
        (row(Check("n", "disk")), NEVER, LAST_RESORT),
        (row(MAINTENANCE), NEVER, NEVER),
        (row(SILENT), LAST_RESORT, LAST_RESORT),
        (row(SILENT, weights=WEIGHTLESS), LAST_RESORT, LAST_RESORT),
        (row(Check("n", CONSUL_HEALTH)), LAST_RESORT, LAST_RESORT),
        (row(STARTING), LAST_RESORT, LAST_RESORT),
        (row(replace(FAILS, name=STREAM_CHECK)), LAST_RESORT, LAST_RESORT),
        (row(replace(FAILS, name=LISTENING_CHECK)), LAST_RESORT, LAST_RESORT),
        (row(replace(FAILS, output="waiting for the application to listen on port 1")), NEVER, LAST_RESORT),
    ],
)
def test_each_state_here_and_in_a_peer(
    instance: InstanceHealth, usual: Eligibility, with_failing: Eligibility
) -> None:
    for seen in (instance, exported_instance(exported_instance(instance))):
        assert (eligibility(seen), eligibility(seen, uses_failing=True)) == (usual, with_failing)


def test_only_passing_counts_a_warning_as_a_failure() -> None:
    assert eligibility(row(WARNS), only_passing=True) is NEVER
    assert eligibility(row(WARNS), only_passing=True, uses_failing=True) is LAST_RESORT
    assert eligibility(row(SILENT), only_passing=True) is LAST_RESORT


def test_why_counts_a_warning_that_stops_the_calls_as_a_failure() -> None:
    def error(instance: InstanceHealth, *, only_passing: bool = False) -> str:
        target = Target("api", "api", only_passing=only_passing)
        return with_exclusion(InstanceStatus("api-1", "n"), instance, target).check_error

    assert error(row(WARNS)) == ""
    assert "weight for warnings is 0" in error(row(WARNS, weights=WEIGHTLESS))
    assert "OnlyPassing" in error(row(WARNS), only_passing=True)


def test_a_terminating_gateway_takes_the_best_that_is_left() -> None:
    rows = [row(port=1), row(SILENT, port=2), row(FAILS, port=3), row(WARNS, port=4, weights=WEIGHTLESS)]

    def ports(first: int, *, uses_failing: bool = False) -> list[int]:
        return [item.port for item in external_endpoints_of(tuple(rows[first:]), None, uses_failing=uses_failing)]

    assert [ports(first) for first in range(3)] == [[1], [2], []]
    assert ports(2, uses_failing=True) == [3]


def test_a_mesh_gateway_takes_the_best_that_is_left() -> None:
    rows = [row(port=1), row(SILENT, port=2), row(FAILS, port=3), row(WARNS, port=4, weights=WEIGHTLESS)]

    def route(first: int) -> object:
        routes = _routes_of("api", view_of(*rows[first:]), (), frozenset())
        return [port for _, port in routes[service_route("api", "", only_passing=False)].addresses]

    assert [route(first) for first in range(4)] == [[1], [2], [3], []]


def test_envoy_gets_a_mesh_gateway_only_for_usable_instances_and_reconnects_when_one_fails() -> None:
    target = Target("api", "api", cluster="dc2")
    paths = {"dc2": GatewayPath("remote", "dc2", (("10.0.0.9", 8443),))}

    def gateways(*rows: InstanceHealth) -> tuple[Endpoint, ...]:
        plan = Plan("api", targets={"api": target})
        upstream = SidecarUpstream("api", "api", "", 0, plan=plan, targets={"api": endpoints_of(rows)})
        return through_gateways(replace(upstream, gateway_paths=paths)).targets["api"]

    assert gateways(row(FAILS)) == ()
    assert [item.healthy for item in gateways(row(SILENT))] == [False]
    (one,), (two,), (with_failure,) = (
        gateways(row()),
        gateways(row(), row(port=2)),
        gateways(row(), row(FAILS, port=2)),
    )
    assert target_locality(one) == target_locality(two) != target_locality(with_failure)


def test_envoy_still_closes_the_calls_to_a_failing_instance_that_is_revoked() -> None:
    upstream = only_in_service(SidecarUpstream("api", "api", "", 0, endpoints=endpoints_of([row(FAILS)])))
    assert upstream.endpoints == ()
    assert revocations_for(upstream, [Revocation(kind="instance", value="api-1")])


def test_envoy_does_not_reach_a_failing_instance_through_the_silent_host_that_it_has_replaced() -> None:
    endpoints = endpoints_of([row(FAILS), row(SILENT)])
    assert only_in_service(SidecarUpstream("api", "api", "", 0, endpoints=endpoints)).endpoints == ()


def plan_instances(view: View) -> PlanInstances:
    return PlanInstances(SimpleNamespace(acquire=lambda *_, **__: view))  # type: ignore[arg-type]


def test_an_unusable_filter_empties_only_its_own_target() -> None:
    instances = plan_instances(view_of(row()))
    assert instances.update({"all": Target("all", "api"), "bad": Target("bad", "api", filter="Service.Port == x")})
    assert {id: len(group) for id, group in instances.endpoints.items()} == {"all": 1, "bad": 0}


@in_virtual_time
async def test_a_failure_in_a_linked_cluster_is_stale_after_ten_seconds_without_its_leader() -> None:
    view = view_of(row(FAILS))
    instances = plan_instances(view)

    async def is_called(*, has_leader: bool, after_s: float) -> bool:
        view.follow_leader(has_leader=has_leader)
        await asyncio.sleep(after_s)
        instances.update({"api": Target("api", "api")})
        return instances.endpoints["api"][0].in_service

    assert not await is_called(has_leader=False, after_s=OUTDATED_AFTER_S - 1)
    assert not await is_called(has_leader=True, after_s=2)
    assert not await is_called(has_leader=False, after_s=OUTDATED_AFTER_S - 1)
    assert await is_called(has_leader=False, after_s=2)
    assert not await is_called(has_leader=True, after_s=0)


@in_virtual_time
async def test_an_agents_data_is_stale_after_ten_seconds_without_a_leader() -> None:
    backend: Any = SimpleNamespace(contact=lambda: Contact(False, 10**9))
    unused: Any = None
    cache = SidecarCache(unused, backend, unused, unused, unused, unused)
    assert not cache.is_outdated, "it has just started"
    await asyncio.sleep(OUTDATED_AFTER_S + 1)
    assert cache.is_outdated
    backend.contact = lambda: Contact(True, 0)
    assert not cache.is_outdated
    await asyncio.sleep(3600)
    backend.contact = lambda: Contact(False, 2000)
    assert not cache.is_outdated, "an election"


def rating(node: Any) -> list[Eligibility]:
    return list(map(eligibility, health_connect(node.backend.machine.store, "api").value))


async def register(node: Any, **check: str) -> None:
    service = {"Name": "api", "Port": 1, "Check": {"CheckID": "c", **check}}
    await node.put("/v1/agent/service/register", service | {"Connect": {"SidecarService": {"Port": 2}}})


async def test_an_alias_check_tells_a_missing_report_of_the_sidecar_from_a_failure(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await register(node, Name=SIDECAR_CHECK, TTL="1h")
        await eventually(lambda: rating(node), equals=[LAST_RESORT])
        await node.put("/v1/agent/check/register", {"Name": "own", "ServiceID": "api", "TTL": "1h"})
        await eventually(lambda: rating(node), equals=[NEVER])
        await node.put("/v1/agent/check/pass/own")
        await eventually(lambda: rating(node), equals=[LAST_RESORT])


async def test_a_ttl_that_expires_while_the_agent_is_down_fails_only_after_another_ttl(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:
        await register(node, TTL="1s")
        node.agent.ttl_states.put("c", "passing", "", -1.0)
        node.agent.checks.restore_ttl("c")
        assert node.agent.local.checks["c"].row.status == CRITICAL
        await eventually(lambda: rating(node), equals=[LAST_RESORT])
        await eventually(lambda: rating(node), equals=[NEVER])
