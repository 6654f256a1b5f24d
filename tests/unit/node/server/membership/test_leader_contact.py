"""An outage is dated from the last contact that lasted."""

from types import SimpleNamespace

import pytest

from node.server.membership.leader_contact import EarlierWrites, LeaderContact


@pytest.mark.parametrize("is_paused", [True, False])
@pytest.mark.parametrize(("contact_s", "lost_s"), [(0, 11), (3, 1)])
def test_a_brief_contact_does_not_end_an_outage(is_paused, contact_s, lost_s):
    contact = LeaderContact(0)
    contact.change("a", 1, 0, 0)
    if not is_paused:
        contact.change(None, 1, 0, 1)
        for now in range(1, 10):
            contact.tick(now)
        contact.change("a", 1, 10, 10)
    for now in range(10, 11 + contact_s):
        contact.tick(now)
    assert contact.before(2, 1, now) is None
    contact.change(None, 1, now, now + 0.5)
    contact.change("b", 2, now + 1, now + 1)
    assert contact.before(2, 1, now + 2) == {"ID": "a", "Seconds": lost_s, "WasPaused": is_paused and not contact_s}
    contact.change(None, 2, now + 2, now + 2.5)
    assert contact.before(3, 2, now + 2.5) == {"ID": "b", "Seconds": 0.5, "WasPaused": False}
    assert contact.before(3, 1, now + 2.5)["Seconds"] == lost_s + 1.5, "b has not recorded its election"


def test_writes_that_waited_for_the_election_do_not_date_the_outage():
    writes = EarlierWrites(started_at=100)
    for at in (10, 20, 105):
        writes.applied(SimpleNamespace(clock_us=at * 1e6), None, None, None, 0)
    assert writes.last_at == 20


def test_a_pause_that_the_leader_outlasts_is_reported_once():
    contact = LeaderContact(0)
    contact.change("a", 1, 0, 0)
    contact.tick(10)
    assert [contact.take_ended_gap(now) for now in (10, 12, 13)] == [None, (0, 10), None]


def test_the_queued_heartbeats_of_a_later_leader_are_no_contact():
    contact = LeaderContact(0)
    contact.change("a", 1, 0, 0)
    contact.change("b", 2, 10, 10)
    contact.change(None, 2, 10, 10.5)
    assert contact.before(3, 2, 11)["Seconds"] == 11
