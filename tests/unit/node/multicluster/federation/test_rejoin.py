"""Which joins need an operator's choice. Both sides must come to the same result."""

import pytest
from msgspec.structs import replace

from node.errors import Refused
from node.multicluster.federation.membership import is_behind
from node.multicluster.federation.messages import JoinChoices, JoinSide, Membership
from node.multicluster.federation.rejoin import check_choices, readmitted
from raftstate.model.rows.link import Link
from raftstate.model.rows.replication import Primary

DC1, DC2, DC3, DC4 = (Link(f"dc{number}", f"id-{number}") for number in (1, 2, 3, 4))
FIRST, PROMOTED = Primary("dc1", 0, "dc1"), Primary("dc3", 1, "dc1")
NO_FLAGS = JoinChoices()


def removed(link):
    return replace(link, generation=1, removed=True)


def side(own, *links, primary=FIRST):
    return JoinSide(Membership(own, links), primary)


INDEPENDENT = side(DC3, primary=PROMOTED)
CASES = {
    "a removed secondary": (side(DC1, DC2, removed(DC3)), side(DC3), NO_FLAGS, ""),
    "a removed datacenter comes along": (side(DC1, removed(DC2)), side(DC3, DC2), NO_FLAGS, "dc1 has removed dc2"),
    "the same, automatically": (side(DC1, removed(DC2)), side(DC3, DC2), None, ""),
    "a removal that is still spreading": (side(DC1, removed(DC2), DC3), side(DC3, DC1, DC2), NO_FLAGS, ""),
    "a rebuilt primary": (side(DC3, removed(DC1), primary=PROMOTED), side(Link("dc1", "new")), NO_FLAGS, ""),
    "a secondary of the old primary": (side(DC3, removed(DC2), primary=PROMOTED), side(DC2), NO_FLAGS, ""),
    "two primaries": (side(DC1, removed(DC3)), INDEPENDENT, NO_FLAGS, "-primary dc3 or -primary dc1"),
    "an automatic join between them": (side(DC1, removed(DC3)), side(DC4, DC3, primary=PROMOTED), None, "-primary"),
    "a rebuilt rival": (side(DC1, removed(DC3)), side(Link("dc3", "new"), primary=PROMOTED), None, "-primary"),
    "a new secondary that has not followed yet": (side(DC3, DC1, primary=PROMOTED), side(DC4, DC1), None, ""),
    "a third name": (side(DC1, removed(DC3)), INDEPENDENT, JoinChoices(primary="dc2"), "dc2 cannot be chosen"),
    "the older primary takes no part": (
        side(DC2, DC1, removed(DC3)), INDEPENDENT, JoinChoices(primary="dc1"), "with the address of one"
    ),
    "a primary without ACLs": (
        side(replace(DC1, acl_enabled=True), removed(DC3)), INDEPENDENT, JoinChoices(primary="dc3"), "but not in dc3"
    ),
    "a primary with ACLs": (
        side(replace(DC1, acl_enabled=True), removed(DC3)), INDEPENDENT, JoinChoices(primary="dc1"), ""
    ),
    "nothing to choose": (side(DC1), side(DC2), JoinChoices(primary="dc2"), "does not apply"),
    "a repeated choice": (side(DC1, DC2), side(DC2, DC1), JoinChoices(primary="dc1"), ""),
}  # fmt: skip


@pytest.mark.parametrize(("first", "second", "choices", "error"), CASES.values(), ids=CASES)
def test_choices(first, second, choices, error):
    for sides in ((first, second), (second, first)):
        if error:
            with pytest.raises(Refused, match=error):
                check_choices(*sides, choices)
        else:
            check_choices(*sides, choices)


def test_a_tombstone_does_not_remove_the_cluster_that_has_taken_its_name():
    rebuilt = Link("dc2", "new")
    own, other = side(DC1, rebuilt), side(DC3, removed(DC2))
    check_choices(own, other, NO_FLAGS)
    assert readmitted(own.membership, other.membership) == [replace(rebuilt, generation=2)]


def test_a_view_without_a_link_is_behind():
    own = Membership(DC1, (DC2, DC3))
    assert is_behind(Membership(DC2, (DC1,)), own)
    assert not is_behind(Membership(DC2, (DC1, DC3)), own)
