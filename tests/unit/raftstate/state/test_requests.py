"""Repeating a request id returns the same result, and reusing it for another command is rejected."""

from __future__ import annotations

import msgspec
import pytest

from raftstate.state import commands as c
from raftstate.state.envelope import Envelope, encode_envelope
from raftstate.state.machine import StateMachine
from raftstate.state.refusal import REUSED
from raftstate.state.snapshot import FORMAT


def send(machine: StateMachine, index: int, request_id: str, at: str, command: c.Command) -> object:
    applied = machine.apply(index, encode_envelope(Envelope(request_id, at, command)))
    return applied.refusal.code if applied.refusal else (applied.index, applied.value)


def test_a_repeated_command_always_gets_the_same_result() -> None:
    machine = StateMachine()
    put = c.KVSet("k", b"1")
    assert send(machine, 10, "one-write", "2026-01-01T00:00:00+00:00", put) == (10, True)
    assert send(machine, 11, "one-write", "2026-01-01T00:00:09.123456+00:00", put) == (10, True)
    assert machine.store.kv.rows["k"].modify_index == 10


@pytest.mark.parametrize("request_id", ["short", "x" * 31, "x" * 32, "é" * 100, "x" * 300])
def test_another_command_under_the_same_id_is_refused_and_changes_nothing(request_id: str) -> None:
    machine = StateMachine()
    at = "2026-01-01T00:00:00+00:00"
    assert send(machine, 10, request_id, at, c.KVSet("k", b"1")) == (10, True)
    before = machine.store.kv.rows["k"]
    assert send(machine, 11, request_id, at, c.KVSet("k", b"2")) == REUSED
    assert send(machine, 12, request_id, at, c.KVDelete("k")) == REUSED
    assert machine.store.kv.rows["k"] is before
    # The first command keeps its answer.
    assert send(machine, 13, request_id, "2026-01-01T00:00:00.5+00:00", c.KVSet("k", b"1")) == (10, True)


def test_the_refusal_says_what_to_do() -> None:
    machine = StateMachine()
    at = "2026-01-01T00:00:00+00:00"
    send(machine, 10, "r1", at, c.KVSet("k", b"1"))
    refusal = machine.apply(11, encode_envelope(Envelope("r1", at, c.KVSet("k", b"2")))).refusal
    assert refusal is not None
    assert refusal.http_status == 409
    assert "index 10" in refusal.message
    assert "use a new id" in refusal.message


@pytest.mark.parametrize(
    ("first", "second", "value", "expected"),
    [
        ("r#a", "r#a", b"2", (10, True)),
        ("r#a", "r#b", b"1", (10, True)),
        ("r", "r#a", b"1", (10, True)),
        ("r#a", "r", b"1", (10, True)),
        ("r#a", "r#b", b"2", REUSED),
        ("r", "r#a", b"2", REUSED),
        ("r#a", "r", b"2", REUSED),
    ],
)
def test_a_retry_has_the_same_command_or_digest(first: str, second: str, value: bytes, expected: object) -> None:
    machine, at = StateMachine(), "2026-01-01T00:00:00+00:00"
    send(machine, 10, first, at, c.KVSet("k", b"1"))
    assert send(machine, 11, second, at, c.KVSet("k", value)) == expected


def test_the_binding_survives_a_snapshot() -> None:
    machine, again = StateMachine(), StateMachine()
    at = "2026-01-01T00:00:00+00:00"
    send(machine, 10, "r1", at, c.KVSet("k", b"1"))
    with machine.snapshot() as snapshot:
        again.restore(snapshot)
    assert again.digest() == machine.digest()
    assert send(again, 11, "r1", at, c.KVSet("k", b"2")) == REUSED
    assert send(again, 12, "r1", at, c.KVSet("k", b"1")) == (10, True)


def older(chunk: bytes) -> bytes:
    """The chunk as the version before wrote it: format 1, remembered requests without fingerprints."""
    name, body = msgspec.msgpack.decode(chunk)
    if name == "lictor-state":
        assert body["format"] == FORMAT
        body["format"] = 1
    elif name == "requests":
        body = [row[:5] for row in body]
    return msgspec.msgpack.encode([name, body])


def test_a_snapshot_from_the_previous_version_keeps_its_request_ids() -> None:
    machine, again = StateMachine(), StateMachine()
    at = "2026-01-01T00:00:00+00:00"
    send(machine, 10, "r1", at, c.KVSet("k", b"1"))
    with machine.snapshot() as snapshot:
        again.restore(older(chunk) for chunk in snapshot)
    assert send(again, 11, "r1", at, c.KVSet("k", b"1")) == (10, True)
    assert send(again, 12, "r2", at, c.KVSet("k", b"3")) == (12, True)
