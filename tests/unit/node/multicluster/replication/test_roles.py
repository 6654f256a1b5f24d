"""Which datacenter is the primary."""

from msgspec.structs import replace

from node.multicluster.replication import roles
from raftstate.model.rows.replication import Primary, ReplicationState
from tests.unit.node.multicluster.replication.pair import FOLLOWING

NOW = "2026-03-02T09:14:07Z"
PROMOTED = Primary("dc2", 1, "dc1", previous_cluster="one", previous_index=50)


def test_the_setting_applies_until_the_first_promotion() -> None:
    assert not roles.effective_state(None, "dc3", "").is_secondary
    assert roles.effective_state(None, "dc3", "dc1").is_secondary
    assert roles.effective_state(FOLLOWING, "dc3", "") is FOLLOWING, "a server that lacks the setting"
    assert not roles.effective_state(FOLLOWING, "dc3", "dc3").is_secondary
    assert roles.effective_state(FOLLOWING, "dc3", "dc2").source_cluster == ""
    assert roles.effective_state(roles.following(FOLLOWING, PROMOTED, NOW), "dc3", "dc1").primary == PROMOTED


def test_exactly_one_of_two_concurrent_promotions_wins() -> None:
    other = replace(PROMOTED, datacenter="dc3")
    assert roles.supersedes(other, PROMOTED) != roles.supersedes(PROMOTED, other)
    assert roles.supersedes(replace(PROMOTED, epoch=2), other)
    assert not roles.supersedes(Primary("dc9"), Primary("dc1")), "neither was promoted"


def test_a_promotion_does_not_overwrite_a_secondary_that_never_replicated() -> None:
    assert not roles.following(roles.effective_state(None, "dc3", "dc1"), PROMOTED, NOW).is_switching
    assert roles.following(roles.effective_state(None, "dc1", "dc1"), PROMOTED, NOW).is_switching


def test_another_promotion_of_the_same_primary_does_not_allow_it_to_overwrite_a_replica() -> None:
    again = replace(FOLLOWING.primary, epoch=2)
    assert not roles.following(FOLLOWING, again, NOW).is_switching
    assert roles.following(replace(FOLLOWING, is_switching=True), again, NOW).is_switching


def test_which_changes_may_be_unknown_to_a_new_primary() -> None:
    def unreplicated(own_cluster: str, source_index: int, applied_index: int = 90) -> tuple[int, int]:
        state = roles.following(replace(FOLLOWING, source_index=source_index), PROMOTED, NOW)
        return roles.starting(state, PROMOTED, "two", own_cluster, applied_index).unreplicated

    assert unreplicated("one", 0) == (50, 90), "the previous primary"
    assert unreplicated("one", 0, 40) == (0, 40), "the previous primary, from an older disk image"
    assert unreplicated("three", 50) == (90, 90), "a secondary that was not ahead of the new primary"
    assert unreplicated("three", 51) == (0, 90)


def test_a_former_primary_was_current_until_it_stepped_down() -> None:
    assert roles.following(roles.effective_state(None, "dc1", "dc1"), PROMOTED, NOW).synced_at == NOW
    assert roles.following(FOLLOWING, PROMOTED, NOW).synced_at == FOLLOWING.synced_at


def test_those_who_stayed_with_a_primary_do_not_follow_one_that_left_it() -> None:
    state = ReplicationState(Primary("dc1", 0, "dc1"), is_secondary=True, source_cluster="id-1")
    left = roles.successor(state, "dc3", 1, {"dc3": "id-3", "dc4": "id-4"})
    later = roles.successor(replace(state, primary=left), "dc4", 2, {"dc3": "id-3", "dc4": "id-4"})
    for announced in (left, later):
        assert not roles.should_follow(state.primary, announced, {"dc1": "id-1", "dc2": "id-2"})
        assert roles.should_follow(state.primary, announced, {"dc2": "id-2"})
        assert roles.should_follow(state.primary, announced, {"dc1": "rebuilt"})
    reunited = {"dc1": "id-1", "dc3": "id-3"}
    assert roles.should_follow(left, roles.successor(replace(state, primary=left), "dc1", 2, reunited), reunited)


def test_a_primary_that_left_does_not_overwrite_a_newer_copy_unasked() -> None:
    left = replace(PROMOTED, separated_from="one")
    behind, ahead = (replace(FOLLOWING, source_index=index) for index in (50, 51))
    assert roles.following(behind, left, NOW).is_switching
    assert not roles.following(ahead, left, NOW).is_switching
