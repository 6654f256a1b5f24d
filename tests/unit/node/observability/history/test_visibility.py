"""Who may see a change of an object other than a key, and which evictions concern a plan."""

from __future__ import annotations

from types import SimpleNamespace

from node.backend.protocol import history_rpcs as h
from node.observability.history import rows, streams
from node.observability.history.capture import UNNAMED, _named_by
from node.observability.history.selection import Viewer
from node.observability.history.survey import NAMES_SEARCHED_MAX, _may_hide_a_change, needles_for
from raftstate.acl import DENY, compile_rules, parse_rules

GAP = h.Gap(after_index=0, last_index=10, since=0.0, until=0.0, reason="")


def viewer(rules):
    return Viewer(compile_rules(parse_rules(rules), DENY))


def test_a_query_without_a_name_is_visible_only_to_a_management_token():
    named = h.RowChange(h.QUERY, "db", h.UPDATED, before={"Name": "db"})
    unnamed = h.RowChange(h.QUERY, "1", h.UPDATED, before={"Name": ""}, detail=UNNAMED)
    reader = viewer('query_prefix "" { policy = "read" }')
    writer = viewer('query_prefix "" { policy = "write" }')
    assert [reader.may_read(named), reader.may_see_values(named), writer.may_see_values(named)] == [True, False, True]
    assert not writer.may_read(unnamed)
    assert not viewer('acl = "read"').may_read(unnamed)
    assert viewer('acl = "write"').may_read(unnamed)


def test_a_row_without_values_is_named_after_its_newest_version():
    describe = _named_by(h.AUTH_METHOD, "name")
    old = SimpleNamespace(name="old", modify_index=1)
    new = SimpleNamespace(name="new", modify_index=2)
    assert [describe(None, *pair).name for pair in ((None, new), (old, new), (old, None))] == ["new", "new", "old"]


def test_evicted_keys_do_not_concern_the_restore_of_other_objects():
    def concerns(prefix, stream):
        request = h.PlanUndo(selector=h.Selector(prefix=prefix), is_restore=True)
        return _may_hide_a_change(None, request, {}, stream, GAP)

    assert concerns("key/", streams.TREES)
    assert concerns("policy/", streams.SERIES)
    assert not concerns("policy/", streams.TREES)


def test_an_eviction_concerns_an_undo_only_if_a_missing_object_may_have_changed_in_it():
    def concerns(kind=h.KEY, stream=streams.TREES, last=rows.ABSENT, last_index=5, changed_at=6):
        store = SimpleNamespace(kv_changed_at=lambda name: changed_at)
        traces = {(kind, "a", ""): SimpleNamespace(last=last, last_index=last_index)}
        return _may_hide_a_change(store, h.PlanUndo(), traces, stream, GAP)

    assert concerns()
    assert concerns(h.POLICY, streams.SERIES, changed_at=0)
    assert not concerns(h.POLICY)
    assert not concerns(stream="keys-frequent")
    assert not concerns(last=b"a row")
    assert not concerns(last_index=GAP.last_index, changed_at=20)
    assert not concerns(changed_at=5)


def test_many_objects_are_searched_by_their_common_prefix_or_their_kind():
    keys = [(h.KEY, f"app/{number}", "") for number in range(NAMES_SEARCHED_MAX)]
    assert len(needles_for(keys)) == NAMES_SEARCHED_MAX
    assert needles_for([*keys, (h.ROLE, "ops", ""), (h.ROLE, "dev", "")]) == [b"app/", b"role"]
