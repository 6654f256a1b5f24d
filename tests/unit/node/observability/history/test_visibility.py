"""Who may see a change, and which evictions concern a plan."""

from types import SimpleNamespace

from node.backend.protocol import history_rpcs as h
from node.observability.history import rows, streams
from node.observability.history.capture import UNNAMED, _named_by
from node.observability.history.selection import Viewer, needles_of, selects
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


def test_old_values_take_the_permission_to_write_the_entry_or_the_destination():
    entry = h.RowChange("service-defaults", "api", h.UPDATED, before={"Protocol": "http"})
    intention = h.RowChange(h.INTENTION, "web/api", h.UPDATED, before={"Action": "deny"}, services=("api", "web"))
    for service, access in (("api", "write"), ("api", "read"), ("web", "write")):
        token = viewer(f'service "{service}" {{ policy = "{access}" intentions = "{access}" }}')
        is_owner = (service, access) == ("api", "write")
        assert (token.may_see_values(entry), token.may_see_values(intention)) == (is_owner, is_owner)


def test_a_keys_values_are_hidden_only_before_the_write_that_created_the_token():
    token = Viewer(viewer('key "a" { policy = "write" }').token, created_at=5)
    change = h.RowChange(h.KEY, "a", h.UPDATED, before={"Value": b"secret"})
    assert [token.hidden_cause(change, index) for index in (4, 5, 6)] == [h.TOO_EARLY, "", ""]


def test_a_sidecar_takes_the_permission_for_its_own_name_and_only_a_node_hides_its_services():
    names = ("web-sidecar-proxy", "web")
    sidecar = h.RowChange(h.SERVICE, "n/proxy", h.UPDATED, services=names, node="n", instance="proxy")
    tokens = [viewer(f'node "n" {{ policy = "read" }} service "{name}" {{ policy = "read" }}') for name in names]
    assert [token.may_read(sidecar) for token in tokens] == [True, False]
    for kind, instance, shown in ((h.NODE, "", 1), (h.CHECK, "", 1), (h.CHECK, "proxy", 2), (h.INTENTION, "", 2)):
        change = h.RowChange(kind, "n", h.UPDATED, services=names, instance=instance)
        assert tokens[0].readable_services(change) == names[:shown]


def test_every_selector_finds_a_restore_and_looks_only_for_the_most_specific_name():
    assert selects(h.Selector(prefix="key/a"), h.RowChange(h.SNAPSHOT, "", h.RESTORED))
    selector = h.Selector(objects=(f"{h.INTENTION}/web/api", f"{h.KEY}/a/b", f"{h.POLICY}/"))
    assert needles_of(selector)[1:] == [b"web", b"a/b", h.POLICY.encode()]
