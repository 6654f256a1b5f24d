"""Which calls a tap passes on, and how many."""

import json

import pytest

from cli.commands.observe.tap import format_call
from cli.terminal.output import Styled
from proxy.telemetry.access_log import INBOUND, Entry
from proxy.telemetry.tap import CALLS_PER_S, CallTap
from raftstate.model.proxy.traffic import Tap, TappedCall
from raftstate.model.wire import to_json


def entry(method: str = "GET", path: str = "/v1/a", code: int = 200, origin: str = "app") -> Entry:
    return Entry(INBOUND, "http/1.1", "web", "web-1", "api", "api-1", method, path, code, origin, 10, 0.0012)


@pytest.mark.parametrize(
    ("tap", "seen"),
    [
        (Tap("1", "api"), True),
        (Tap("1", "db"), False),
        (Tap("1", "api", source="web"), True),
        (Tap("1", "api", source="web-1"), True),
        (Tap("1", "api", source="cart"), False),
        (Tap("1", "api", path="/v1"), True),
        (Tap("1", "api", path="/v2"), False),
        (Tap("1", "api", method="POST"), False),
        (Tap("1", "api", status="2xx"), True),
        (Tap("1", "api", status="5xx"), False),
        (Tap("1", "api", status="200"), True),
        (Tap("1", "api", status="204"), False),
    ],
)
def test_a_tap_filters_calls(tap: Tap, seen: bool) -> None:
    found: list[TappedCall] = []
    CallTap([tap], found.append).observe(entry())
    assert [call.path for call in found] == (["/v1/a"] if seen else [])


def test_a_flood_is_truncated_and_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    now_s = [1_800_000_000]
    monkeypatch.setattr("proxy.telemetry.tap.time.time_ns", lambda: now_s[0] * 1_000_000_000)
    found: list[TappedCall] = []
    tap = CallTap([Tap("1", "api")], found.append)
    for _ in range(CALLS_PER_S + 5):
        tap.observe(entry())
    assert len(found) == CALLS_PER_S
    now_s[0] += 1
    tap.observe(entry())
    tap.observe(entry())
    assert [call.missed for call in found[-2:]] == [5, 0]


@pytest.mark.parametrize(
    ("status", "shown", "colour", "is_error"),
    [
        (b"", "200", "green", False),
        (b"0", "200 OK", "green", False),
        (b"5", "200 NOT_FOUND", "green", False),
        (b"12", "200 UNIMPLEMENTED", "red", True),
        (b"13", "200 INTERNAL", "red", True),
        (b"\xff", "200 UNKNOWN", "red", True),
    ],
)
def test_a_tap_shows_and_filters_by_the_grpc_status(status: bytes, shown: str, colour: str, is_error: bool) -> None:
    calls: list[TappedCall] = []
    errors: list[TappedCall] = []
    CallTap([Tap("1", "api")], calls.append).observe(entry()._replace(grpc_status=status))
    CallTap([Tap("1", "api", status="5xx")], errors.append).observe(entry()._replace(grpc_status=status))
    result = format_call(json.loads(to_json(calls[0])))[3]
    assert isinstance(result, Styled)
    assert (result, result.style) == (shown, colour)
    assert bool(errors) == is_error
