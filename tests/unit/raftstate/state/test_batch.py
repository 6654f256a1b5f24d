"""Batches: several changes of intentions, entries, keys, policies and roles, all or none."""

import pytest

from raftstate.model.rows.acl import Policy, Role
from raftstate.model.rows.intention import Intention
from raftstate.state import commands as c
from raftstate.state.refusal import CONFLICT, INVALID
from tests.support.state.log import Log


def _batch(*changes: c.BatchChange) -> c.Batch:
    return c.Batch(changes)


def _allow(source: str, destination: str, id: str = "i1") -> c.UpsertIntention:
    return c.UpsertIntention(Intention(source, destination, id=id, action="allow"), resolve=False)


_HTTP = {"Protocol": "http"}
_ROUTER = {"Routes": [{"Match": {"HTTP": {"PathPrefix": "/a"}}, "Destination": {"Service": "api"}}]}


def test_all_kinds_are_written_in_one_step() -> None:
    log = Log()
    log.do(
        _batch(
            c.BatchChange(_allow("web", "api")),
            c.BatchChange(c.SetConfigEntry("service-defaults", "api", _HTTP)),
            c.BatchChange(c.KVSet("app/a", b"1")),
            c.BatchChange(c.UpsertPolicy(Policy("p", "readers", rules='key "" { policy = "read" }'))),
            c.BatchChange(c.UpsertRole(Role("r", "dev", policies=("p",)))),
        )
    )
    found = {
        log.ask("intentions.get", id="i1").value.modify_index,
        log.ask("config.get", kind="service-defaults", name="api").value["ModifyIndex"],
        log.ask("kv.get", key="app/a").value.modify_index,
        log.ask("acl.policy", id="p").value.modify_index,
        log.ask("acl.role", id="r").value.modify_index,
    }
    assert found == {log.index}


def test_one_rejected_change_rolls_back_the_batch_and_is_named() -> None:
    log = Log()
    log.do(c.KVSet("app/kept", b"1"))
    code, text = log.refused(
        _batch(
            c.BatchChange(c.KVSet("app/a", b"1")),
            c.BatchChange(c.KVDelete("app/kept")),
            c.BatchChange(c.UpsertIntention(Intention("web", "api", id="i", action="perhaps"), resolve=False)),
        )
    )
    assert code == INVALID
    assert text.startswith("intention web => api: ")


def test_entries_are_validated_together_in_any_order() -> None:
    log = Log()
    defaults = [c.SetConfigEntry("service-defaults", name, _HTTP) for name in ("web", "api")]
    router = c.SetConfigEntry("service-router", "web", _ROUTER)
    assert log.refused(router)[0] == INVALID  # alone, before the protocol is known
    log.do(_batch(*map(c.BatchChange, (router, *defaults))))
    gone = [c.DeleteConfigEntry(one.kind, one.name) for one in (*defaults, router)]
    assert log.refused(gone[0])[0] == INVALID
    code, text = log.refused(_batch(*map(c.BatchChange, gone[:2])))
    assert (code, "would break the routing" in text) == (INVALID, True)
    log.do(_batch(*map(c.BatchChange, gone)))
    assert log.ask("config.list").value == []


@pytest.mark.parametrize(
    "change",
    [
        _allow("web", "api"),
        c.DeleteIntention("i1"),
        c.SetConfigEntry("service-defaults", "api", _HTTP),
        c.DeleteConfigEntry("service-defaults", "api"),
        c.SetConfigEntry("service-intentions", "api", {"Sources": [{"Name": "web", "Action": "allow"}]}),
        c.KVSet("a", b"2"),
        c.KVDelete("a"),
        c.UpsertPolicy(Policy("p", "p")),
        c.DeletePolicy("p"),
        c.UpsertRole(Role("r", "r")),
        c.DeleteRole("r"),
    ],
    ids=lambda change: type(change).__name__,
)
def test_a_row_modified_since_it_was_read_is_not_overwritten(change: object) -> None:
    log = Log()
    log.do(
        _batch(
            c.BatchChange(_allow("web", "api")),
            c.BatchChange(c.SetConfigEntry("service-defaults", "api", {"Protocol": "tcp"})),
            c.BatchChange(c.KVSet("a", b"1")),
            c.BatchChange(c.UpsertPolicy(Policy("p", "p", "old"))),
            c.BatchChange(c.UpsertRole(Role("r", "r", "old"))),
        )
    )
    read_at = log.index
    for stale in (0, read_at - 1):
        assert log.refused(_batch(c.BatchChange(change, stale)))[0] == CONFLICT  # type: ignore[arg-type]
    log.do(_batch(c.BatchChange(change, read_at)))  # type: ignore[arg-type]


def test_the_intentions_of_two_entries_do_not_replace_each_other() -> None:
    log = Log()
    entry = {"Sources": [{"Name": "web", "Action": "deny"}]}
    log.do(_batch(*(c.BatchChange(c.SetConfigEntry("service-intentions", name, entry)) for name in ("api", "db"))))
    assert sorted(row.destination_name for row in log.machine.store.intentions.rows.values()) == ["api", "db"]
