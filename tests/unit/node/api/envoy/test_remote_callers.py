"""What an Envoy trusts and allows of callers from other clusters."""

from node.api.envoy import rbac, types
from node.api.envoy.remote_callers import RemoteCallers, snapshots_for_callers
from node.api.envoy.resources import resources
from node.api.envoy.snapshot import Snapshot
from raftstate.model.rows.intention import AUDIT, Intention
from raftstate.model.rows.linked_trust import LinkedTrust
from tests.support.envoy.xds import make_snapshot

LINKED = (LinkedTrust("dc2", "two.consul", "dc2", ("DC2",)), LinkedTrust("peer:eu", "eu.consul", "dc1", ("EU",)))
ANYONE = Intention("*", "backend", action="allow")
WEB_OF_EU = Intention("web", "backend", action="allow", source_peer="eu")


def tracked(snapshot: Snapshot, state: str = "") -> RemoteCallers:
    callers = RemoteCallers()
    callers.resume(state)
    callers.update(callers.receive(snapshot))
    return callers


def allowed(snapshot: Snapshot) -> dict[str, list[str]]:
    views = (snapshot, *snapshots_for_callers(snapshot).values())
    return {item.cluster: sorted(rbac.access(item.enforced()).policies) for item in views}


def test_every_filter_chain_trusts_the_roots_of_one_cluster() -> None:
    snapshot = make_snapshot(ANYONE, WEB_OF_EU, linked_trust=LINKED)
    compiled = resources(snapshot, remote=tracked(snapshot).all())
    roots = {}
    for chain in compiled[types.LISTENER][types.MESH_LISTENER]["filter_chains"]:
        context = chain["transport_socket"]["typed_config"]["common_tls_context"]
        name = context.get("combined_validation_context", context)["validation_context_sds_secret_config"]["name"]
        roots[chain["name"]] = compiled[types.SECRET][name]["validation_context"]["trusted_ca"]["inline_string"]
    assert roots == {
        "everyone else #0": "ROOT",
        "everyone else of datacenter dc2 #0": "DC2",
        "web of peer eu #0": "EU",
        "everyone else of peer eu #0": "EU",
    }


def test_wildcards_defaults_and_audit_mode_never_admit_a_peer() -> None:
    snapshot = make_snapshot(ANYONE, WEB_OF_EU, linked_trust=LINKED, default_allow=True, mode=AUDIT)
    assert allowed(snapshot) == {"": ["*"], "dc2": ["*"], "peer:eu": ["web"]}
    assert allowed(make_snapshot(WEB_OF_EU, linked_trust=LINKED)) == {"": [], "dc2": [], "peer:eu": ["web"]}
    assert "peer:eu" not in allowed(make_snapshot(ANYONE, linked_trust=LINKED, default_allow=True))


def test_an_instances_intention_grants_nothing_in_another_datacenter() -> None:
    instance = Intention("web-1", "backend", source_service="web", action="allow")
    assert allowed(make_snapshot(instance, linked_trust=LINKED)) == {"": ["web:web-1"], "dc2": []}


def test_a_later_stream_drains_only_the_chains_that_lost_access() -> None:
    def generations(callers: RemoteCallers) -> dict[str, int]:
        return {item.snapshot.cluster: item.chains[-1].generation for item in callers.all()}

    state = tracked(make_snapshot(ANYONE, WEB_OF_EU, linked_trust=LINKED)).state("local")
    assert RemoteCallers().resume(state) == "local"
    assert generations(tracked(make_snapshot(WEB_OF_EU, linked_trust=LINKED), state)) == {"dc2": 1, "peer:eu": 0}


def test_access_counts_as_unchanged_only_if_the_state_of_every_cluster_proves_it() -> None:
    def is_unchanged(snapshot: Snapshot, state: str) -> bool:
        callers = RemoteCallers()
        callers.resume(state)
        return callers.update(callers.receive(snapshot))

    before = make_snapshot(ANYONE, WEB_OF_EU, linked_trust=LINKED)
    state = tracked(before).state("local")
    assert is_unchanged(before, state)
    assert not is_unchanged(make_snapshot(WEB_OF_EU, linked_trust=LINKED), state)
    assert not is_unchanged(make_snapshot(ANYONE, WEB_OF_EU, linked_trust=LINKED[1:]), state)
    assert not is_unchanged(before, state[:-20]), "the last cluster's state is invalid"
