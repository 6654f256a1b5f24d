"""Comparing Lictor's hosts with their copies in Consul."""

from node.migration.mirror.nodes import incomplete_copies
from raftstate.model.rows.catalog import PASSING, SERF_HEALTH, Check, Node, ServiceInstance
from raftstate.model.rows.migration import LICTOR_HEALTH, WholeNode


def host(check_id: str, *services: str) -> dict[str, WholeNode]:
    instances = tuple(ServiceInstance("n1", name, name) for name in services)
    return {"n1": WholeNode(Node("n1", "10.0.0.1"), instances, (Check("n1", check_id, status=PASSING),))}


def test_a_copy_is_incomplete_until_it_has_every_service_that_is_copied() -> None:
    ours = host(SERF_HEALTH, "consul", "web", "api")
    assert incomplete_copies(ours, host(LICTOR_HEALTH, "web")) == ("n1",)
    assert incomplete_copies(ours, host(LICTOR_HEALTH, "web", "api")) == ()
