"""Repeating a request id returns the same result, and reusing it for another command is rejected."""

import msgspec
import pytest

from raftstate.state import commands as c
from raftstate.state import requests
from raftstate.state.envelope import Envelope, encode_envelope
from raftstate.state.machine import StateMachine
from raftstate.state.refusal import RESULT_DROPPED, REUSED
from raftstate.state.request_ids import GENERATED
from raftstate.state.snapshot import FORMAT
from tests.support.state.log import Log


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


def is_remembered(log: Log, request_id: str) -> bool:
    """Whether a retry of the write of "old" leaves a newer value alone."""
    log.do(c.KVSet("k", b"new"))
    log.apply(c.KVSet("k", b"old"), request_id)
    return log.ask("kv.get", key="k").value.value == b"new"


def test_large_results_are_dropped_and_their_ids_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "REQUEST_WEIGHT_MAX", 10_000)
    log = Log()
    log.apply(c.KVSet("k", b"old"), "plain")
    small = c.Txn((c.TxnKV("set", "small"),))
    first = log.apply(small, "small")
    log.do(c.KVSet("big", bytes(1000)))
    large = c.Txn((c.TxnKV("get", "big"), c.TxnKV("set", "counter", b"old")))
    for number in range(30):
        last = log.apply(large, f"large-{number}")
        assert log.machine.store.requests.weight <= 10_000
    log.do(c.KVSet("counter", b"new"))
    retry = log.apply(large, "large-0")
    assert (retry.refusal.code, retry.refusal.http_status) == (RESULT_DROPPED, 410)
    assert log.ask("kv.get", key="counter").value.value == b"new"
    assert log.apply(large, "large-29").value == last.value
    assert log.apply(small, "small").value == first.value
    assert is_remembered(log, "plain")


def test_writes_without_a_clients_id_do_not_displace_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "REQUESTS_MAX", 64)
    log = Log()
    log.apply(c.KVSet("k", b"old"), "client")
    for number in range(200):
        log.apply(c.KVSet("other"), f"{GENERATED}{number}")
        assert len(log.machine.store.requests.rows) <= 64
    assert is_remembered(log, "client")
    log.apply(c.KVSet("k", b"old"), f"{GENERATED}recent")
    for number in range(200):
        log.apply(c.KVSet("other"), f"client-{number}")
        assert len(log.machine.store.requests.rows) <= 64
    assert is_remembered(log, f"{GENERATED}recent")


def test_only_the_leaders_command_expires_an_id_and_no_time_in_the_log(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(requests, "REQUESTS_MIN", 1)
    monkeypatch.setattr(requests, "_SWEEP_INTERVAL", 1)
    log = Log()
    first = log.apply(c.KVSet("k", b"old"), "first")
    log.apply(c.KVSet("k", b"old"), "second")
    log.pass_time(7200)
    log.apply(c.KVSet("other"), "third")
    assert is_remembered(log, "first")
    assert log.do(c.ExpireRequests(first.index)) == 1
    assert list(log.machine.store.requests.rows) == ["second", "third"]
    log.do(c.ExpireRequests(log.index))
    assert list(log.machine.store.requests.rows) == ["third"]
