"""A secondary's copy of the global objects."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from node.backend.acl.tokens import hash_secret
from node.multicluster.replication import diff
from raftstate.model.rows.acl import NodeIdentity, Role, ServiceIdentity, TemplatedPolicy, Token
from raftstate.model.rows.auth_method import AuthMethod
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.replication import ObjectChange
from raftstate.model.wire import to_msgpack
from raftstate.state import commands as c
from raftstate.state import global_changes
from raftstate.state.machine import StateMachine
from tests.support.state.log import Log
from tests.unit.node.multicluster.replication.pair import (
    FOLLOWING,
    changes_for,
    new_secondary,
    objects_of,
    policy,
    replicate,
    token,
)

NAMES = st.sampled_from("abc")
WRITES = st.one_of(
    st.builds(policy, NAMES, NAMES, st.sampled_from(("", 'acl = "read"'))),
    st.builds(c.DeletePolicy, NAMES),
    st.builds(lambda id, name, link: c.UpsertRole(Role(id, name, policies=(link,))), NAMES, NAMES, NAMES),
    st.builds(c.DeleteRole, NAMES),
    st.builds(lambda id, secret: c.UpsertToken(Token(id, hash_secret(secret))), NAMES, NAMES),
    st.builds(token, NAMES, policies=st.tuples(NAMES), local=st.booleans()),
    st.builds(c.DeleteToken, NAMES),
    st.builds(lambda id, a, b: c.UpsertIntention(Intention(a, b, id, action="deny")), NAMES, NAMES, NAMES),
    st.builds(c.DeleteIntention, NAMES),
    st.builds(
        lambda name, source, jwt: c.SetConfigEntry(
            "service-intentions", name, {"Sources": [{"Name": source, "Action": "allow"}], **jwt}
        ),
        NAMES,
        NAMES,
        st.sampled_from(({}, {"JWT": {"Providers": [{"Name": "idp"}]}})),
    ),
    st.builds(
        lambda name, protocol: c.SetConfigEntry("service-defaults", name, {"Protocol": protocol}),
        NAMES,
        st.sampled_from(("tcp", "http")),
    ),
    st.builds(c.DeleteConfigEntry, st.sampled_from(("service-defaults", "service-intentions")), NAMES),
)
QUERIES: list[tuple[str, dict[str, Any]]] = [
    *((name, {}) for name in ("acl.policies", "acl.list", "intentions.list", "config.list")),
    *(
        query
        for name in "abc"
        for query in (
            ("acl.resolve", {"secret_hash": hash_secret(name)}),
            ("acl.token", {"accessor_id": name}),
            ("acl.policy", {"name": name}),
            ("acl.role", {"name": name}),
            ("intentions.get", {"id": name}),
            ("intentions.match", {"by": "source", "name": name}),
            ("config.get", {"kind": "service-intentions", "name": name}),
            ("discovery.chain", {"service": name}),
        )
    ),
]


@settings(max_examples=80, deadline=None)
@given(st.lists(st.lists(WRITES, max_size=12), min_size=1, max_size=4), st.sampled_from((1, 1 << 20)))
def test_the_copy_converges_and_wakes_its_watchers(rounds: list[list[c.Command]], bytes_max: int) -> None:
    primary, secondary = Log(), new_secondary()
    for writes in rounds:
        since = primary.index
        for command in writes:
            primary.apply(command)
        before = [secondary.ask(name, **params) for name, params in QUERIES]
        touched = {key for applied in replicate(secondary, primary, since, bytes_max) for key in applied.touched}
        assert objects_of(secondary) == objects_of(primary)
        restored = Log()  # its secondary indexes are rebuilt from the rows
        with secondary.machine.snapshot() as snapshot:
            restored.machine.restore(snapshot)
        for (name, params), old in zip(QUERIES, before, strict=True):
            new = secondary.ask(name, **params)
            assert new == restored.ask(name, **params)
            if new.value != old.value:
                assert new.index > old.index, name
                assert touched.intersection(old.watch), name


def test_local_tokens_stay_in_their_datacenter() -> None:
    primary, secondary = Log(), new_secondary()
    primary.do(token("theirs", local=True))
    primary.do(token("shared"))
    secondary.do(token("ours", local=True))
    replicate(secondary, primary)
    assert secondary.machine.store.tokens.rows.keys() == {"ours", "shared"}


def test_a_local_token_with_the_secret_of_a_global_one_is_discarded_and_reported() -> None:
    primary, secondary = Log(), new_secondary()
    primary.do(c.UpsertToken(Token("shared", hash_secret("ours"))))
    secondary.do(token("ours", local=True))
    replicate(secondary, primary)
    assert secondary.ask("acl.token", secret_hash=hash_secret("ours")).value.accessor_id == "shared"
    assert [row.name for row in secondary.ask("replication.discarded").value] == ["local token ours"]


@pytest.mark.parametrize(
    "command",
    [
        policy("p"),
        token("t"),
        token("shared", local=True),
        c.DeleteToken("shared"),
        c.BootstrapACL(token("t").token),
        c.Batch((c.BatchChange(c.KVSet("k")), c.BatchChange(c.SetConfigEntry("service-defaults", "web", {})))),
        c.UpsertIntention(Intention("a", "b", "id", action="deny")),
    ],
)
def test_only_replication_changes_the_copy(command: c.Command) -> None:
    primary, secondary = Log(), new_secondary()
    primary.do(token("shared"))
    replicate(secondary, primary)
    assert "replicates it from the primary datacenter dc1" in secondary.refused(command)[1]


def test_deleting_an_auth_method_keeps_the_tokens_of_the_primarys_method_of_that_name() -> None:
    primary, secondary = Log(), new_secondary()
    primary.do(token("shared", auth_method="ci"))
    replicate(secondary, primary)
    secondary.do(c.UpsertAuthMethod(AuthMethod("ci", "jwt")))
    secondary.do(token("ours", auth_method="ci", local=True))
    secondary.do(c.DeleteAuthMethod("ci"))
    assert secondary.machine.store.tokens.rows.keys() == {"shared"}


def test_a_batch_for_an_earlier_state_is_not_applied() -> None:
    primary, secondary = Log(), new_secondary()
    primary.do(policy("p"))
    (batch,) = diff.batches(changes_for(secondary, primary), 4096)
    index = secondary.ask("replication.state").index
    secondary.do(c.SetReplicationState(replace(FOLLOWING, source_cluster="another")))
    assert secondary.do(c.ReplicateObjects(batch, index)) is False
    assert objects_of(secondary) == {}


@pytest.mark.parametrize(
    "change",
    [
        ObjectChange(("kv", "key")),
        ObjectChange(("tokens", "a"), b"\xc1"),
        ObjectChange(("tokens", "a"), to_msgpack(token("b").token)),
        ObjectChange(("tokens", "a"), to_msgpack(token("a", local=True).token)),
    ],
)
def test_only_global_objects_can_be_replicated(change: ObjectChange) -> None:
    secondary = new_secondary()
    assert secondary.refused(c.ReplicateObjects((change,), secondary.ask("replication.state").index))[0] == "invalid"


def test_a_former_primary_reports_only_the_changes_that_were_never_replicated() -> None:
    old, new = Log(), new_secondary()
    for command in (policy("kept"), policy("edited"), policy("stale"), token("revoked")):
        old.do(command)
    replicate(new, old)
    replicated_index = old.index
    new.do(c.SetReplicationState(replace(FOLLOWING, is_secondary=False)))
    new.do(c.DeletePolicy("stale"))
    new.do(policy("fresh"))
    for command in (policy("edited", rules="old"), c.DeleteToken("revoked"), token("lost", sealed_secret=b"x")):
        old.do(command)
    old.do(c.SetReplicationState(replace(FOLLOWING, unreplicated=(replicated_index, old.index))))
    replicate(old, new, bytes_max=1)
    assert objects_of(old) == objects_of(new)
    rows = {row.name: row for row in old.ask("replication.discarded").value}
    assert {name: row.change for name, row in rows.items()} == {
        "policy edited": "updated",
        "token revoked": "deleted",
        "token lost": "created",
    }
    assert '"Rules":"old"' in rows["policy edited"].definition
    assert "Secret" not in rows["token lost"].definition
    assert old.do(c.ClearDiscardedChanges()) == 3


def first_sync(own: c.Command, primarys: c.Command) -> tuple[list[str], list[str]]:
    """Write to two clusters at different times, then replicate. Return the conflicts and the discarded changes."""
    primary, secondary = Log(), Log()
    secondary.second += 60
    for log, command in ((primary, primarys), (secondary, own)):
        log.do(policy("p"))
        log.do(c.UpsertRole(Role("r", "r")))
        log.do(command)
    changes = changes_for(secondary, primary)
    assert changes
    conflicts = diff.conflicts(secondary.machine.store, changes)
    secondary.do(c.SetReplicationState(replace(FOLLOWING, unreplicated=(0, secondary.index))))
    replicate(secondary, primary)
    assert objects_of(secondary) == objects_of(primary)
    return conflicts, [row.name for row in secondary.ask("replication.discarded").value]


def intention(id: str, action: str = "allow", position: int = 0) -> c.UpsertIntention:
    return c.UpsertIntention(Intention("web", "api", id, action=action, position=position))


def test_separately_imported_copies_are_overwritten_without_a_conflict() -> None:
    assert first_sync(token("a", policies=("p",)), token("a", policies=("p",))) == ([], [])
    assert first_sync(intention("one", position=1), intention("two")) == ([], [])


@pytest.mark.parametrize(
    "fields",
    [
        {"secret_hash": hash_secret("other")},
        {"policies": ("p",)},
        {"roles": ("r",)},
        {"service_identities": (ServiceIdentity("web"),)},
        {"node_identities": (NodeIdentity("n1", "dc1"),)},
        {"templated_policies": (TemplatedPolicy("builtin/dns"),)},
        {"expiration_time": "2030-01-01T00:00:00Z"},
        {"local": True},
        {"description": "edited"},
    ],
    ids=lambda fields: next(iter(fields)),
)
def test_a_token_with_any_other_difference_is_a_conflict(fields: dict[str, Any]) -> None:
    changed = c.UpsertToken(replace(token("a").token, **fields))
    assert first_sync(token("a"), changed) == (["token a"], ["token a"])
    conflicts, discarded = first_sync(changed, token("a"))
    assert (len(conflicts), conflicts) == (1, discarded)


def test_an_intention_with_another_action_is_a_conflict() -> None:
    conflicts, discarded = first_sync(intention("one", "deny"), intention("one"))
    assert (len(conflicts), conflicts) == (1, discarded)


def test_batches_are_bounded_and_start_with_deletions() -> None:
    primary, secondary = Log(), new_secondary()
    primary.do(token("z"))
    replicate(secondary, primary)
    for number in range(200):
        primary.do(policy(f"p{number}", rules="#" * 100))
    primary.do(c.DeleteToken("z"))
    batches = list(diff.batches(changes_for(secondary, primary), 4096))
    assert batches[0][0] == ObjectChange(("tokens", "z"))
    assert sum(map(len, batches)) == 201
    assert max(len(to_msgpack(batch)) for batch in batches) <= 4096 + 3


def test_the_history_knows_its_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(global_changes, "HISTORY_MAX", 2)
    log = Log()
    for command in (policy("a"), policy("b"), c.KVSet("k"), token("t", local=True), policy("c")):
        log.do(command)
    history = log.machine.store.global_changes
    assert history.since(2, 5) == {("acl-policies", "c")}
    assert history.since(0, 5) is None, "the oldest change was evicted"
    assert history.since(6, 5) is None, "an index of another log"
    restored = StateMachine()
    with log.machine.snapshot() as snapshot:
        restored.restore(snapshot)
    assert restored.store.global_changes.since(5, 5) == set()
    assert restored.store.global_changes.since(4, 5) is None
