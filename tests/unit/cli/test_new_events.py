"""Which of the listed events a watch passes to its handler."""

from typing import Any

import pytest

from cli.commands.kv import new_events
from cli.commands.kv.new_events import NewEvents

START = 100.0
NOW = 160.0


def taken(position: NewEvents, *listed: dict[str, Any]) -> list[str] | None:
    events = position.take(listed, NOW)
    return None if events is None else [event["ID"] for event in events]


def event(id: str, fired_at: float | None, **fields: Any) -> dict[str, Any]:
    return {"ID": id, "AgeSeconds": None if fired_at is None else NOW - fired_at, **fields}


def test_the_first_list_of_an_agent_that_was_cut_off_has_new_events() -> None:
    assert NewEvents(START).take([event("old", 99), event("new", 101)], NOW) == [{"ID": "new"}]


def test_the_command_begins_with_the_list() -> None:
    position = NewEvents(START, begins_with_list=True)
    assert taken(position, event("old", 99), event("other", 99, IsForOtherNodes=True)) == ["old"]
    assert taken(position, event("restored", 50), event("old", 99), event("new", 101)) == ["new"]


def test_a_restore_repeats_nothing_and_hides_nothing() -> None:
    position = NewEvents(START)
    assert taken(position) == []
    assert taken(position, event("a", 101)) == ["a"]
    assert taken(position, event("b", 102)) == ["b"]
    assert taken(position, event("older", 50), event("a", 101)) is None
    assert taken(position, event("a", 101), event("c", 103)) == ["c"]


def test_an_event_without_a_time_is_new_if_it_appears_in_a_known_list() -> None:
    position = NewEvents(START)
    assert taken(position, event("a", None)) == []
    assert taken(position, event("a", None), {"ID": "b"}) == ["b"]
    position.expect_other_list()
    assert taken(position, event("other name", None), event("c", 101)) == ["c"]


def test_only_the_oldest_ids_are_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(new_events, "IDS_MAX", 2)
    position = NewEvents(START)
    listed = [event(id, 101) for id in "abc"]
    assert taken(position, *listed) == ["a", "b", "c"]
    assert taken(position, *listed) == ["a"]
