"""A host that replaces a failed one, with the same address and service ID, gets its calls."""

import random
from itertools import permutations

import pytest
from msgspec.structs import replace

from proxy.clusters.balancer import Balancer
from raftstate.model.proxy.sidecar import Endpoint
from raftstate.model.proxy.transparent import AMBIGUOUS
from raftstate.state import commands as c
from tests.support.state.log import Log

OTHER = Endpoint("other", "10.0.0.1", 20000, "api", "api")
FAILED = Endpoint("old", "10.0.0.2", 20000, "api", "api", healthy=False)
REPLACEMENT = replace(FAILED, node="new", healthy=True)


def picked_nodes(balancer: Balancer) -> set[str]:
    return {instance.endpoint.node for _ in range(50) if (instance := balancer.pick(0.0))}


@pytest.mark.parametrize("endpoints", list(permutations((OTHER, FAILED, REPLACEMENT))))
def test_the_balancer_uses_the_replacement_in_any_order(endpoints: tuple[Endpoint, ...]) -> None:
    balancer = Balancer(random.Random(1).random)
    balancer.update([FAILED])
    assert balancer.failed(*balancer.instances.values(), 0.0)
    for update in (endpoints, endpoints[::-1], (OTHER, REPLACEMENT), endpoints):
        assert balancer.update(update) == []
        assert picked_nodes(balancer) == {"other", "new"}
    balancer.update((OTHER, FAILED))
    assert picked_nodes(balancer) == {"other"}


def test_the_replacement_can_be_dialed_directly() -> None:
    log = Log()
    log.do(c.SetConfigEntry("service-defaults", "api", {"TransparentProxy": {"DialedDirectly": True}}))
    for node in ("old", "new"):
        log.node(node)
        log.service(node, "api", "api", address="10.0.0.2", port=80)
        log.sidecar(node, "proxy", "api")
    before = log.ask("catalog.virtual_addresses")
    assert {item.id for item in before.value[0].instances} == {AMBIGUOUS}
    log.node("old", "critical")
    after = log.ask("catalog.virtual_addresses")
    assert [item.id for item in after.value[0].instances] == ["api@new"]
    assert after.index > before.index


def test_an_instance_that_returns_from_maintenance_is_no_longer_ejected() -> None:
    balancer = Balancer(random.Random(1).random)
    balancer.update([OTHER, REPLACEMENT])
    _, broken = balancer.instances.values()
    assert [balancer.responded(broken, 500, 0.0) for _ in range(5)][-1]
    balancer.update([OTHER, replace(REPLACEMENT, healthy=False, maintenance=True)])
    balancer.update([OTHER, REPLACEMENT])
    assert picked_nodes(balancer) == {"other", "new"}
