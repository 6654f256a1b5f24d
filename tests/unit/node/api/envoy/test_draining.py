"""Which changes make an Envoy close its calls to an instance that has left."""

import pytest
from msgspec.structs import replace

from node.api.envoy.upstream_generations import UpstreamGenerations, revocations_for
from node.api.envoy.withdrawn_endpoints import cluster_name
from raftstate.model.proxy.sidecar import Endpoint, SidecarUpstream
from raftstate.model.rows.certificates import Revocation
from raftstate.model.rows.hosts import expulsion_reason, host_pattern
from raftstate.model.rows.linked_trust import LinkedTrust
from tests.support.envoy.xds import make_snapshot

INSTANCE = Endpoint("host-1", "10.0.0.1", 20000, "db", "db-1")
SERVING = SidecarUpstream("db", "db", "127.0.0.1", 7000, endpoints=(INSTANCE,))
LEFT = replace(SERVING, endpoints=(), deregistered=(INSTANCE,))


def expulsion(node: str) -> tuple[Revocation]:
    return (Revocation(kind="serial", value=host_pattern("0123456789abcdef"), reason=expulsion_reason(node)),)


@pytest.mark.parametrize(
    ("steps", "closes"),
    [
        pytest.param([(SERVING, ()), (LEFT, ())], False, id="deregistered"),
        pytest.param([(SERVING, ()), (LEFT, ()), (LEFT, expulsion("host-1"))], True, id="expelled during the drain"),
        pytest.param([(SERVING, ()), (SERVING, expulsion("host-1"))], True, id="the revocation arrives first"),
        pytest.param([(LEFT, ()), (LEFT, expulsion("host-2"))], False, id="another host"),
        pytest.param([(SERVING, expulsion("host-1")), (LEFT, expulsion("host-1"))], False, id="its predecessor"),
    ],
)
def test_an_expulsion_ends_a_drain(steps: list[tuple[SidecarUpstream, tuple[Revocation, ...]]], closes: bool) -> None:
    snapshot = make_snapshot()
    snapshot = replace(snapshot, self=replace(snapshot.self, drain_s=300.0))
    generations = UpstreamGenerations()
    for upstream, revocations in steps:
        generations.update(replace(snapshot, upstreams=(upstream,), revocations=revocations), lambda _: True)
    assert bool(generations.generations) is closes


@pytest.mark.parametrize(("node", "closes"), [("host-1", True), ("host-2", False)])
def test_a_linked_cluster_s_revocation_on_a_node_spares_the_same_id_elsewhere(node: str, closes: bool) -> None:
    upstream = replace(SERVING, endpoints=(replace(INSTANCE, cluster="dc2"),))
    revoked = [Revocation("serial", serial, "db-1", node=node) for serial in ("0a", "0b")]
    assert bool(revocations_for(upstream, revoked, "dc2")) is closes
    assert revocations_for(upstream, revoked[:1], "dc2") == revocations_for(upstream, revoked, "dc2")


@pytest.mark.parametrize(("instance", "closes"), [("db-1", True), ("db-2", False)])
def test_a_local_revocation_on_a_node_ends_only_the_calls_to_its_instance(instance: str, closes: bool) -> None:
    revoked = Revocation("serial", "0a", instance, node="host-1", service_id=instance)
    assert revocations_for(SERVING, [revoked]) == ({("serial", instance, "0a")} if closes else set())


@pytest.mark.parametrize(
    ("before", "after", "closes"),
    [
        pytest.param((), expulsion("host-1"), True, id="expelled meanwhile"),
        pytest.param(expulsion("host-2"), expulsion("host-2"), False, id="expelled earlier"),
        pytest.param((), (Revocation("serial", "0a"),), False, id="another revocation"),
    ],
)
def test_an_expulsion_while_the_agent_was_down_ends_the_calls(before, after, closes) -> None:
    first = UpstreamGenerations()
    first.update(replace(make_snapshot(), upstreams=(SERVING,), revocations=before), lambda _: True)
    name = cluster_name(SERVING)
    restarted = UpstreamGenerations()
    restarted.resume(name, first.state(name))
    gone = replace(SERVING, endpoints=())
    restarted.update(replace(make_snapshot(), upstreams=(gone,), revocations=after), lambda _: True)
    assert restarted.generations[name] == int(closes)
    assert not restarted.untracked


@pytest.mark.parametrize(("node", "closes"), [("host-1", True), ("host-2", False)])
def test_an_expulsion_in_a_linked_cluster_ends_the_calls_to_that_host(node: str, closes: bool) -> None:
    remote = replace(INSTANCE, cluster="dc2")
    trust = LinkedTrust(cluster="dc2", link_id="id", datacenter="dc2", trust_domain="dc2.consul", roots=())
    upstream = replace(LEFT, deregistered=(remote,))
    before = replace(make_snapshot(), upstreams=(upstream,), linked_trust=(trust,))
    before = replace(before, self=replace(before.self, drain_s=300.0))
    published = tuple(row.published() for row in expulsion(node))
    generations = UpstreamGenerations()
    generations.update(before, lambda _: True)
    generations.update(replace(before, linked_trust=(replace(trust, revocations=published),)), lambda _: True)
    assert bool(generations.generations) is closes


def test_a_linked_cluster_gets_no_reason_of_an_operator() -> None:
    assert not Revocation("service", "db", reason="key leaked").published().reason


@pytest.mark.parametrize("restarts", [0, 1])
@pytest.mark.parametrize(("cluster", "closes"), [("dc2", True), ("", False)])
def test_a_linked_clusters_expulsion_while_the_agent_was_down_spares_local_upstreams(cluster, closes, restarts):
    trust = LinkedTrust(cluster="dc2", link_id="id", datacenter="dc2", trust_domain="dc2.consul", roots=())
    calling = replace(LEFT, deregistered=(replace(INSTANCE, cluster=cluster),))
    gone = replace(make_snapshot(), upstreams=(replace(LEFT, deregistered=()),), linked_trust=(trust,))
    name = cluster_name(calling)

    def restarted(earlier, snapshot):
        later = UpstreamGenerations()
        later.resume(name, earlier.state(name))
        later.update(snapshot, lambda _: True)
        return later

    generations = UpstreamGenerations()
    generations.update(replace(gone, upstreams=(calling,)), lambda _: True)
    generations.update(gone, lambda _: True)
    for _ in range(restarts):
        generations = restarted(generations, gone)
    assert not generations.generations.get(name)
    published = tuple(row.published() for row in expulsion("host-1"))
    generations = restarted(generations, replace(gone, linked_trust=(replace(trust, revocations=published),)))
    assert generations.generations[name] == int(closes)
