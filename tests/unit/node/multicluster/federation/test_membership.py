"""The rules by which joins, updates and removals change the links table."""

import pytest
from msgspec.structs import replace

from node.errors import Refused
from node.multicluster.federation.membership import after_join, after_removal, after_update
from node.multicluster.federation.messages import Membership
from raftstate.model.rows.link import Link, LinkServer

SERVERS = (LinkServer("a", "192.0.2.1:8300"), LinkServer("b", "192.0.2.2:8300"))
DC1, DC2, DC3 = (Link(f"dc{number}", f"id-{number}", SERVERS, "ca") for number in (1, 2, 3))


def test_only_a_datacenter_itself_changes_its_servers_and_cas() -> None:
    rows = {"dc2": DC2, "dc3": DC3}
    hearsay = (replace(DC3, node_ca="other"), replace(DC1, removed=True, generation=9))
    assert after_update(DC1, rows, Membership(DC2, hearsay)) == []
    assert after_update(DC1, rows, Membership(replace(DC3, node_ca="new"))) == [replace(DC3, node_ca="new")]


def test_the_later_of_a_removal_and_a_join_wins() -> None:
    removed = after_removal("dc1", {"dc3": DC3}, "DC3", reachable={"dc3"})
    assert after_update(DC1, {"dc2": DC2, "dc3": DC3}, Membership(DC2, (removed,))) == [removed]
    rows = {"dc2": DC2, "dc3": removed}
    assert after_update(DC1, rows, Membership(DC2, (DC3,))) == []
    with pytest.raises(Refused, match="was removed"):
        after_join(DC1, rows, Membership(DC3), explicit=False)
    with pytest.raises(Refused, match="dc3 was removed"):
        after_join(DC3, {}, Membership(DC1, (removed,)), explicit=False)
    rejoined = after_join(DC1, rows, Membership(DC3), explicit=True)
    assert after_update(DC1, rows, Membership(DC2, (rejoined,))) == [rejoined]


def test_a_rebuilt_datacenter_can_take_a_name_only_after_its_removal() -> None:
    rebuilt = Membership(replace(DC2, cluster_id="new"))
    with pytest.raises(Refused, match="force-leave -wan dc2"):
        after_join(DC1, {"dc2": DC2}, rebuilt, explicit=True)
    removed = after_removal("dc1", {"dc2": DC2}, "dc2", reachable=())
    assert after_join(DC1, {"dc2": removed}, rebuilt, explicit=False).generation > removed.generation


def test_two_federations_cannot_merge_if_they_use_a_name_twice() -> None:
    with pytest.raises(Refused, match="two different clusters are named dc3"):
        after_join(DC1, {"dc3": DC3}, Membership(DC2, (replace(DC3, cluster_id="other"),)), explicit=True)


def test_a_datacenter_that_is_down_is_removed_with_its_last_server() -> None:
    one_left = after_removal("dc1", {"dc2": DC2}, "a.dc2", reachable=())
    assert (one_left.servers, one_left.removed) == (SERVERS[1:], False)
    assert after_removal("dc1", {"dc2": one_left}, "b.dc2", reachable=()).removed


@pytest.mark.parametrize(
    "link",
    [
        replace(DC3, name="dc3\r\nX: y"),
        replace(DC3, servers=(LinkServer("a", "192.0.2.1:0"),)),
        replace(DC3, servers=SERVERS * 100),
    ],
)
def test_an_invalid_description_is_not_stored(link: Link) -> None:
    assert after_update(DC1, {"dc2": DC2}, Membership(DC2, (link,))) == []
    with pytest.raises(Refused):
        after_join(DC1, {}, Membership(link), explicit=True)
