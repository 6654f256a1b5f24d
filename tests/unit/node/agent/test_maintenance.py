"""An instance in maintenance mode gets no new calls, even by panic routing."""

import random
from pathlib import Path

import msgspec
import pytest

from node.agent.proxy_config.mesh_gateway import _routes_of
from node.agent.proxy_config.terminating_gateway import external_endpoints_of
from node.api.envoy.snapshot import only_in_service
from node.backend.selection.proxy_settings import endpoints_of
from node.backend.state_reads.live_views import View
from proxy.clusters.balancer import Balancer
from proxy.clusters.balancer_options import POLICIES, BalancerOptions
from proxy.router.route import Destination
from raftstate.model.proxy.plan import ResolverNode
from raftstate.model.proxy.sidecar import SidecarUpstream
from raftstate.model.rows.catalog import CRITICAL, ENVOY_DRAIN_REASON, Check, InstanceHealth, Node, ServiceInstance
from raftstate.model.rows.exported_instance import exported_instance
from raftstate.model.rows.mesh_gateway import service_route
from raftstate.state.catalog_queries import health_connect
from tests.support.api.http_api import serving
from tests.support.promises import eventually

SERVICE, NODE, SILENT = "_service_maintenance:api", "_node_maintenance", "serfHealth"


def row(port: int, check_id: str = "", notes: str = "") -> InstanceHealth:
    checks = (Check("n", check_id, check_id, CRITICAL, notes=notes),) if check_id else ()
    return InstanceHealth(Node("n", "10.0.0.1"), ServiceInstance("n", f"api-{port}", "api", port=port), checks)


def balancer(*rows: InstanceHealth, options: BalancerOptions = BalancerOptions()) -> Balancer:  # noqa: B008
    made = Balancer(random.Random(1).random, options)
    made.update(endpoints_of(rows))
    return made


def ports(picker: Balancer | Destination) -> set[int]:
    return {picked.key.port for number in range(60) if (picked := picker.pick(0.0, (), number * 2**58)) is not None}


@pytest.mark.parametrize("check_id", [SERVICE, NODE])
@pytest.mark.parametrize("policy", POLICIES)
def test_panic_routing_uses_a_last_resort_but_none_in_maintenance(check_id: str, policy: str) -> None:
    options = BalancerOptions(policy)
    assert ports(balancer(row(1, check_id), options=options)) == set()
    assert ports(balancer(exported_instance(row(1, check_id)), row(2, SILENT), options=options)) == {2}


def test_maintenance_does_not_count_toward_the_panic_threshold() -> None:
    rows = row(1), row(2), row(3, SILENT), row(4, SERVICE), row(5, SERVICE)
    assert ports(balancer(*rows, options=BalancerOptions(panic_threshold=0.5))) == {1, 2}


def test_a_silent_failover_target_is_used_instead_of_an_instance_in_maintenance() -> None:
    balancers = balancer(row(1, SERVICE)), balancer(row(2, SILENT))
    assert ports(Destination(balancers, ResolverNode("api"), "api", "api", "")) == {2}


def test_the_only_instance_still_gets_calls_while_its_envoy_drains() -> None:
    assert ports(balancer(row(1, SERVICE, ENVOY_DRAIN_REASON))) == {1}


def test_entering_maintenance_removes_no_instance_so_open_calls_continue() -> None:
    assert balancer(row(1)).update(endpoints_of([row(1, SERVICE)])) == []


async def test_a_sidecars_checks_show_the_maintenance_of_its_app_even_while_that_fails(tmp_path: Path) -> None:
    async with serving(tmp_path) as node:

        def states() -> list[bool]:
            rows = health_connect(node.backend.machine.store, "api").value
            return [exported_instance(item).in_maintenance() for item in rows]

        service = {"Name": "api", "Port": 1, "Check": {"TTL": "1h"}, "Connect": {"SidecarService": {"Port": 2}}}
        await node.put("/v1/agent/service/register", service)
        for enable in (True, False):
            await node.put(f"/v1/agent/service/maintenance/api?enable={str(enable).lower()}")
            await eventually(lambda enable=enable: states() == [enable])


def test_envoy_gets_no_instance_in_maintenance() -> None:
    endpoints = endpoints_of([row(1, SERVICE), row(2, SILENT)])
    upstream = only_in_service(SidecarUpstream("api", "api", "", 0, endpoints=endpoints, targets={"a": endpoints}))
    assert upstream.endpoints == upstream.targets["a"] == endpoints[1:]


def test_gateways_choose_no_instance_in_maintenance() -> None:
    rows = row(1, SERVICE), row(2, SILENT)
    assert [endpoint.port for endpoint in external_endpoints_of(rows, None)] == [2]
    view = View("health.connect", {"service": "api"})
    view.rows = {item.service.id: item for item in rows}
    route = _routes_of("api", view, frozenset(), frozenset())[service_route("api", "", only_passing=False)]
    assert msgspec.structs.astuple(route)[1] == (("10.0.0.1", 2),)


def test_other_endpoints_have_no_maintenance_field() -> None:
    assert b"Maintenance" not in msgspec.json.encode(endpoints_of([row(1), row(2, SILENT)]))
