"""Which cluster a host follows after each kind of recovery, and after each kind of mistake."""

import random
from itertools import count

import pytest

from node.backend.protocol.lineage import (
    NAMES_MAX,
    UNKNOWN_ANCESTOR,
    KnownLineage,
    RefusalReason,
    after_following,
    after_moving,
    after_recovery,
    after_taking_hosts,
    ancestor_ids,
    may_continue,
    of_state,
    refusal_reason,
)

REPLACED, UNRELATED = RefusalReason.REPLACED, RefusalReason.UNRELATED


def lineage(text):
    """``*`` is `UNKNOWN_ANCESTOR`."""
    return tuple(UNKNOWN_ANCESTOR if name == "*" else name for name in text.split())


def host(*followed, is_guarded=True):
    own = KnownLineage()
    for text in followed:
        own = after_following(own, lineage(text), is_guarded=is_guarded)
    return own


@pytest.mark.parametrize(
    ("followed", "reported", "expected"),
    [
        pytest.param([], "a", None, id="a new host"),
        pytest.param(["a"], "e", UNRELATED, id="empty servers"),
        pytest.param(["a"], "a b", None, id="a recovery"),
        pytest.param(["a"], "a b c", None, id="two recoveries that the host has missed"),
        pytest.param(["a", "a b"], "a", REPLACED, id="an abandoned majority"),
        pytest.param(["a b"], "a", REPLACED, id="an abandoned majority that the host has never followed"),
        pytest.param(["* a", "* a b"], "* a", REPLACED, id="an abandoned majority of an older release"),
        pytest.param(["a", "a b"], "a c", None, id="a second rebuild from an older backup"),
        pytest.param(["s"], "p s", None, id="a foreign backup in the own cluster"),
        pytest.param(["s", "p s"], "s", None, id="disks reverted to before that restore"),
        pytest.param(["a"], "* b", None, id="a backup of an older release"),
        pytest.param(["a"], "e * e/1", None, id="empty servers that take the hosts"),
        pytest.param(["a", "a b"], "a * a/1", None, id="old servers that take the hosts"),
        pytest.param(["a", "a b", "a * a/1"], "a b", REPLACED, id="the servers that have lost them"),
        pytest.param(["a", "a b", "a * a/1"], "a * a/1 b", None, id="the same forced recovery again"),
    ],
)
def test_a_guarded_host(followed, reported, expected):
    assert refusal_reason(host(*followed), lineage(reported)) == expected


def test_a_host_without_acls_or_a_mesh_follows_a_wipe_and_its_undoing_but_not_a_replaced_cluster():
    assert refusal_reason(host("a", is_guarded=False), ("e",)) is None
    assert refusal_reason(host("a", "e", is_guarded=False), ("a",)) is None
    assert refusal_reason(host("a", "a b", is_guarded=False), ("a",)) == REPLACED


@pytest.mark.parametrize(("reported", "is_guarded"), [("a", True), ("a b", True), ("e * e/1", False)])
def test_a_host_stays_guarded_while_it_has_the_same_state(reported, is_guarded):
    assert after_following(host("a"), lineage(reported), is_guarded=False).is_guarded == is_guarded


@pytest.mark.parametrize(("reported", "is_followed"), [("a b", True), ("e", False), ("* b", False), ("z c", False)])
def test_a_running_server_is_left_only_for_its_successor(reported, is_followed):
    own = host("z a", is_guarded=False)
    assert (refusal_reason(own, lineage(reported), is_own_running=True) is None) == is_followed


@pytest.mark.parametrize(
    ("stored", "is_new", "expected"),
    [("", True, "b"), ("", False, "* b"), ("a", False, "a b"), ("a b/1", False, "a b/1"), ("b a", False, "a b")],
)
def test_the_lineage_of_a_state_ends_in_its_cluster(stored, is_new, expected):
    assert of_state(lineage(stored), "b", is_new=is_new) == lineage(expected)


@pytest.mark.parametrize(
    ("before", "backup", "expected"),
    [("e", "a", "a e"), ("a b", "a", "a b"), ("a * a/1", "a", "a * a/1"), ("e", "", "* e"), ("a", "a b", "a b a/x")],
)
def test_a_restore_keeps_what_both_sides_know(before, backup, expected):
    assert after_recovery(lineage(before), lineage(backup), "x") == lineage(expected)


@pytest.mark.parametrize(
    ("running", "backup", "expected"),
    [
        ("a", "a", True),
        ("a b", "a", True),
        ("e", "a", False),
        ("* e", "* a", False),
        ("* a", "", True),
        ("e", "", False),
    ],
)
def test_only_the_backups_own_cluster_makes_a_copy(running, backup, expected):
    assert may_continue(lineage(running), lineage(backup)) == expected


def test_ancestors_are_other_clusters():
    assert ancestor_ids(lineage("* a a/1 b b/2")) == ("a",)


@pytest.mark.parametrize("seed", range(20))
def test_a_host_follows_every_recovery_and_never_returns(seed):
    rng = random.Random(seed)
    ids = map(str, count())
    current = (next(ids),)
    own = after_following(KnownLineage(), current, is_guarded=True)
    left = []
    for step in range(NAMES_MAX // 2 - 1):
        left.append(current)
        backup = rng.choice(left)
        current = rng.choice([
            after_recovery((next(ids),), backup, str(step)),
            after_recovery(current, backup, str(step)),
            after_taking_hosts(rng.choice([backup, (next(ids),)]), str(step)),
        ])  # fmt: skip
        assert refusal_reason(own, current) is None
        own = after_following(own, current, is_guarded=True)
        others = [old for old in left if old[-1].partition("/")[0] != own.cluster_id]
        assert {refusal_reason(own, old) for old in others} <= {REPLACED}


def test_repeated_commands_do_not_grow_a_lineage_without_bound():
    current = ("a",)
    own = KnownLineage()
    for step in range(200):
        current = after_taking_hosts(current, str(step))
        own = after_following(own, current, is_guarded=True)
    assert (len(current), len(own.names), current[0]) == (NAMES_MAX, NAMES_MAX, "a")


@pytest.mark.parametrize("is_guarded", [False, True])
@pytest.mark.parametrize("allows_everything", [False, True])
@pytest.mark.parametrize("has_certificate", [False, True])
def test_a_moved_host_refuses_an_unrelated_cluster_only_if_it_can_lose_a_denial(
    is_guarded, allows_everything, has_certificate
):
    own = after_following(KnownLineage(), ("a",), is_guarded=is_guarded, allows_everything=allows_everything)
    moved = after_moving(own, has_service_certificate=has_certificate)
    can_lose = has_certificate and not allows_everything
    assert refusal_reason(moved, lineage("e")) == (RefusalReason.MOVED if can_lose else None)
    assert refusal_reason(moved, lineage("a e")) is None
    assert refusal_reason(moved, lineage("e * e/1")) is None
    assert after_moving(moved, has_service_certificate=False) == moved, "the first move has deleted its certificates"
    assert not after_following(moved, lineage("a e"), is_guarded=True).has_moved
