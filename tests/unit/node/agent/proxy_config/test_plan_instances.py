"""Which instances get the calls to a service."""

from unittest.mock import Mock

import pytest

from node.agent.proxy_config.plan_instances import PlanInstances
from node.backend.state_reads.live_views import View, ViewEvent
from raftstate.model.proxy.plan import Target
from raftstate.model.rows.catalog import InstanceHealth, Node, ServiceInstance


@pytest.mark.parametrize(
    ("registered", "subset", "called"),
    [
        (["db", "DB"], "", ["db"]),
        (["db", "DB"], "Service.ID == DB", []),
        (["DB"], "", ["DB"]),
    ],
)
def test_another_spelling_gets_calls_only_if_the_exact_one_has_no_instance(
    registered: list[str], subset: str, called: list[str]
) -> None:
    view = View("health.connect", {"service": "db"})
    view.apply(ViewEvent(0, True, {}))
    view.rows = {
        name: InstanceHealth(Node("n", "127.0.0.1"), ServiceInstance("n", name, name, connect_native=True), ())
        for name in registered
    }
    instances = PlanInstances(Mock(acquire=lambda *_: view))
    assert instances.update({"target": Target("target", "db", filter=subset)})
    assert [endpoint.service for endpoint in instances.endpoints["target"]] == called
