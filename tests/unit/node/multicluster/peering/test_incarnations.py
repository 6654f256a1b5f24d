"""Which incarnation of a peer is followed, given the heartbeats that each one answers."""

import pytest

from node.multicluster.peering.incarnations import Sightings, after_sightings, follows
from node.multicluster.peering.own_cluster import chosen
from raftstate.model.rows.peering import ACTIVE, INCARNATIONS_MAX, OLDER_RELEASE, Peering


def after(timeline: str, **ancestors: str) -> Peering:
    """Each word is one second, and has a letter for each cluster that is alive in it; ``o`` sends no ID."""
    row, sightings = Peering("us", "1", ACTIVE), Sightings()
    for second, alive in enumerate(timeline.split()):
        for position, id in enumerate(alive.strip("-")):
            at = second + position / 10
            sightings.record(
                OLDER_RELEASE if id == "o" else id, "server", at, at + 0.01, tuple(ancestors.get(id, ""))
            )
            row = after_sightings(row, sightings.recent(at + 0.01), at + 0.01)
    return row


@pytest.mark.parametrize(
    ("timeline", "followed", "copies"),
    [
        ("a b b", "a", ""),
        ("a b b b b b", "b", ""),
        ("a b b b b b b b b b c c c c c", "c", ""),
        ("a ab ab", "a", "b"),
        ("a ab ab b b b b b b b b b b", "a", "b"),
        ("a ab ab bc bc bc bc bc", "c", "b"),
        ("a b b b b b b b b b ab ab", "a", "b"),
        ("a b b b b b b b b b a a b b b b b", "a", "b"),
        ("a b b b b b b b b b a a - - - - - - b b b b b", "b", ""),
    ],
)
def test_the_oldest_live_incarnation_is_followed(timeline: str, followed: str, copies: str) -> None:
    row = after(timeline)
    assert ([id for id in "abc" if follows(row, id)], row.copies) == ([followed], tuple(copies))


@pytest.mark.parametrize(
    ("timeline", "followed", "copies"),
    [
        ("a b b b b b b b b b ab ab", "b", "a"),
        ("a b b b b b b b b b a a a a a a a a a", "b", "a"),
        ("a b b b b b - - - - - - c c c c c a a a a a a b b b b b b", "c", "ab"),
        ("a ab ab", "a", "b"),
    ],
)
def test_an_incarnation_that_a_recovery_has_replaced_is_not_followed_again(timeline, followed, copies) -> None:
    row = after(timeline, b="a", c="ab")
    assert ([id for id in "abc" if follows(row, id)], row.copies) == ([followed], tuple(copies))


def test_a_new_token_switches_to_the_copy_for_good() -> None:
    row = chosen(after("a ab ab"), "b")
    assert (row.incarnations, row.copies) == (("b",), ("a",))


@pytest.mark.parametrize(
    ("timeline", "followed"),
    [
        ("o a", ["", "a", "b"]),
        ("o a a a a a", ["a"]),
        ("o a a a a a ao ao", ["a"]),
        ("o ob ob", ["", "a"]),
        ("o ob ob ab ab ab ab ab", ["a"]),
        ("a o o o o o", ["", "a", "b"]),
    ],
)
def test_an_upgrade_is_followed_without_a_pause_but_its_rehearsal_is_not(timeline: str, followed: list[str]) -> None:
    assert [id for id in ("", "a", "b") if follows(after(timeline), id)] == followed


def test_invented_incarnations_are_bounded() -> None:
    sightings = Sightings()
    for number in range(100):
        sightings.record(str(number), "server", 0.0, 0.0)
    assert len(sightings.recent(0.0)) == INCARNATIONS_MAX
