"""Elections in the history, and the names under which it finds an intention."""

from types import SimpleNamespace

import msgspec
import pytest

from node.backend.protocol import history_rpcs as h
from node.backend.protocol.election_rpcs import ELECTION_KEY, Election
from node.observability.history import older
from node.observability.history.cluster_events import reserved_key_changes, revocation_change
from node.observability.history.selection import Viewer, needles_of, selects
from node.server.membership.elections import with_outage
from raftstate.acl import DENY_ALL
from raftstate.model.rows.certificates import EXPIRED_REASON, Revocation


@pytest.mark.parametrize(
    ("lost_s", "events"),
    [
        ((1.5, 1.5, None), "elected:100"),
        ((40, 1.5, None), "elected:100"),  # only the winner was cut off for long
        ((None, 2, None), "lost:98 absent:98 absent:98 regained:100 elected:100"),
        ((30, 30, 30), "lost:70 regained:100 elected:100"),
        ((None,), "lost:10 absent:10 regained:100 elected:100"),
    ],
)
def test_an_outage_begins_when_the_last_server_lost_its_leader(lost_s, events):
    reports = {
        name: seconds and {"ID": "c", "Seconds": seconds, "WasPaused": False}
        for name, seconds in zip("abc", lost_s, strict=False)
    }
    election = with_outage(Election("a", 2, 100.0), reports, last_write=10.0)
    changes = reserved_key_changes(SimpleNamespace(key=ELECTION_KEY, value=msgspec.json.encode(election)))
    assert " ".join(f"{change.action}:{change.time:g}" for change in changes) == events


LEAKED = Revocation("serial", "01", "web-1", "leaked", node="n1", service_id="web-1")
EXPIRED = msgspec.structs.replace(LEAKED, reason=EXPIRED_REASON)


@pytest.mark.parametrize(
    ("old", "new", "action"),
    [
        (None, LEAKED, "revoked"),
        (None, EXPIRED, "revoked"),
        (EXPIRED, LEAKED, "revoked"),
        (LEAKED, EXPIRED, None),
        (EXPIRED, None, h.RESTORED),
    ],
)
def test_marking_a_revoked_certificate_as_expired_is_no_event(old, new, action):
    change = revocation_change(None, old, new)
    assert (change and change.action) == action


@pytest.mark.parametrize("kind", [h.RAFT, h.CA, h.EVENT, h.REVOCATION])
def test_the_events_are_hidden_from_tokens_without_access(kind):
    record = h.WriteRecord(1, "", "", [h.RowChange(kind, "a", h.CREATED)])
    assert not Viewer(DENY_ALL).may_read(record.changes[0])


@pytest.mark.parametrize(
    ("stored", "asked", "is_found"),
    [
        ("web:web-1/db:db-1", "web-1/db-1", True),
        ("web/db:db-1", "web/db-1", True),
        ("web:web-1/db:db-1", "web/db", False),  # an undo must not take the one for the other
        ("web:web/db", "web/db", False),
        ("peer:eu/web/db", "eu/web/db", False),
    ],
)
def test_an_intention_is_found_by_the_names_that_created_it(stored, asked, is_found):
    change = h.RowChange(h.INTENTION, stored, h.CREATED)
    selector = h.Selector((f"intention/{asked}",))
    assert any(needle in msgspec.msgpack.encode(change) for needle in needles_of(selector))
    assert selects(selector, change) == is_found


def test_the_changes_in_the_later_fields_of_a_record_are_read():
    changes = [h.RowChange(kind, "a", h.CREATED) for kind in (h.RAFT, h.NODE, h.SERVICE)]
    stored = h.WriteRecord(1, "", "", changes[2:], newer_changes=(changes[1],), changes_since_0_10=(changes[0],))
    assert older.loaded(stored) == h.WriteRecord(1, "", "", changes)
