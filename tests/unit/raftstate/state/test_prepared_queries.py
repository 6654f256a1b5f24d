"""Stored prepared queries: names, templates, and deletion with their session."""

from typing import Any

import pytest

from raftstate.model.rows.catalog import Node
from raftstate.model.rows.kv import Session
from raftstate.model.rows.prepared_query import NAME_PREFIX_MATCH, PreparedQuery, QueryTemplate, ServiceQuery
from raftstate.state import commands as c
from raftstate.state.envelope import Envelope, encode_envelope
from raftstate.state.families import run_query
from raftstate.state.machine import Applied, StateMachine

WEB = ServiceQuery("web")
ID = "8f246b77-f3e1-ff88-5b48-8ec93abf3e05"


class State:
    def __init__(self) -> None:
        self.machine, self.index = StateMachine(), 1

    def apply(self, command: c.Command) -> Applied:
        self.index += 1
        return self.machine.apply(self.index, encode_envelope(Envelope("", "2026-01-01T00:00:00Z", command)))

    def refused(self, command: c.Command) -> str:
        refusal = self.apply(command).refusal
        assert refusal is not None
        return refusal.message

    def resolved(self, name: str) -> str | None:
        found: Any = run_query(self.machine.store, "prepared_query.resolve", {"name": name}).value
        return None if found is None else str(found.id)


def template(id: str, name: str) -> c.UpsertPreparedQuery:
    return c.UpsertPreparedQuery(PreparedQuery(id, WEB, name, template=QueryTemplate(NAME_PREFIX_MATCH)))


@pytest.fixture
def state() -> State:
    made = State()
    made.apply(c.RegisterNode(Node("n1", "10.0.0.1")))
    made.apply(c.SessionCreate(Session("s1", "n1", node_checks=())))
    return made


def test_a_query_is_found_by_id_by_name_and_by_the_longest_template(state: State) -> None:
    assert state.apply(c.UpsertPreparedQuery(PreparedQuery(ID, WEB, "Exact"))).value == ID
    for id, name in (("all", ""), ("geo", "geo-"), ("geo-db", "GEO-db")):
        state.apply(template(id, name))
    asked = {"exact": ID, ID.upper(): ID, "geo-x": "geo", "Geo-DB-1": "geo-db", "geo-db": "geo-db", "x": "all"}
    assert {name: state.resolved(name) for name in asked} == asked
    state.apply(c.DeletePreparedQuery("all"))
    assert state.resolved("x") is None
    assert state.resolved("") is None


def test_names_are_unique_and_cannot_be_ids(state: State) -> None:
    state.apply(c.UpsertPreparedQuery(PreparedQuery(ID, WEB, "web")))
    state.apply(template("all", ""))
    assert "aliases an existing query name" in state.refused(template("other", "WEB"))
    assert "aliases an existing query ID" in state.refused(template("other", ID.upper()))
    assert "with an empty name already exists" in state.refused(template("other", ""))
    renamed = c.UpsertPreparedQuery(PreparedQuery(ID, WEB, "new"), new=False)
    assert state.apply(renamed).value == ID
    assert (state.resolved("new"), state.resolved("web")) == (ID, "all")


def test_a_missing_query_cannot_be_updated(state: State) -> None:
    told = "Cannot modify non-existent prepared query: 'x'"
    assert state.refused(c.UpsertPreparedQuery(PreparedQuery("x", WEB, "x"), new=False)) == told
    assert state.refused(c.DeletePreparedQuery("x")) == told


def test_a_query_ends_with_its_session(state: State) -> None:
    assert "bound to a session" in state.refused(c.UpsertPreparedQuery(PreparedQuery("q", WEB)))
    assert "invalid session 's2'" in state.refused(c.UpsertPreparedQuery(PreparedQuery("q", WEB, session="s2")))
    state.apply(c.UpsertPreparedQuery(PreparedQuery("q", WEB, session="s1")))
    assert state.resolved("q") == "q"
    assert ("prepared-queries",) in state.apply(c.DeregisterNode("n1")).touched
    assert state.resolved("q") is None


def test_a_snapshot_keeps_queries_with_their_names(state: State) -> None:
    state.apply(template("geo", "geo-"))
    state.apply(c.UpsertPreparedQuery(PreparedQuery("q", WEB, session="s1", token_hash="h", sealed_token=b"\x01")))
    restored = State()
    with state.machine.snapshot() as snapshot:
        restored.machine.restore(list(snapshot))
    assert restored.machine.digest() == state.machine.digest()
    assert restored.resolved("geo-x") == "geo"
    restored.index = state.index
    restored.apply(c.SessionDestroy("s1"))
    assert restored.resolved("q") is None
