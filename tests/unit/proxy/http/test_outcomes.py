"""Everything that judges a call agrees on its outcome."""

import grpc
import pytest

from proxy.admission.callers import Callers
from proxy.http.counters import HttpCounters, RouteCounters
from proxy.http.outcomes import CLIENT_ERROR, ERROR, SUCCESS, outcome_of, outcome_of_status
from proxy.telemetry.metrics import PairStats
from raftstate.model.proxy.observations import APP_CLIENT_ERROR, APP_REGRESSION, OUTBOUND
from raftstate.model.proxy.traffic import GRPC_ERROR
from raftstate.model.values.grpc import status_name
from tests.unit.proxy.http.h2.support_outbound import Setting, setting

SERVER_ERRORS = {"UNKNOWN", "DEADLINE_EXCEEDED", "UNIMPLEMENTED", "INTERNAL", "UNAVAILABLE", "DATA_LOSS"}
GRPC_OUTCOMES = {
    **{str(code.value[0]): ERROR if code.name in SERVER_ERRORS else CLIENT_ERROR for code in grpc.StatusCode},
    "0": SUCCESS,
    "99": ERROR,
}


def test_the_grpc_codes_have_their_names() -> None:
    assert [status_name(str(code.value[0])) for code in grpc.StatusCode] == [code.name for code in grpc.StatusCode]


@pytest.mark.parametrize(
    ("status", "origin", "grpc_status", "outcome"),
    [
        (101, "app", b"", SUCCESS),
        (302, "app", b"", SUCCESS),
        (404, "app", b"", CLIENT_ERROR),
        (429, "app", b"", CLIENT_ERROR),
        (505, "malformed", b"", CLIENT_ERROR),
        (501, "app", b"", ERROR),
        (0, "malformed", b"", ERROR),
        (0, "cut", b"5", ERROR),
        (503, "app", b"0", ERROR),
        (403, "denied", b"13", CLIENT_ERROR),
        (200, "app", b"\xff", ERROR),
    ],
)
def test_the_http_status_comes_first(status: int, origin: str, grpc_status: bytes, outcome: int) -> None:
    assert outcome_of(status, origin, grpc_status) == outcome


@pytest.mark.parametrize(("code", "outcome"), GRPC_OUTCOMES.items())
def test_the_counters_at_both_ends_agree_on_a_grpc_status(code: str, outcome: int) -> None:
    caller = RouteCounters()
    caller.request(200, "app", code.encode(), 0)
    counted = caller.outcomes()
    assert (counted.errors, counted.client_errors) == (outcome == ERROR, outcome == CLIENT_ERROR)
    http = HttpCounters()
    http.request("POST", 200, 0.001, "app")
    http.grpc(b"/Api/Get", code.encode(), "app")
    (destination,) = Callers().report("api", "grpc", [("web", PairStats())], {"web": http}, 100.0)
    assert destination.errors == (outcome == ERROR)


async def end_call(s: Setting, grpc_status: str) -> None:
    stream_id = await s.request(("content-type", "application/grpc"))
    trailers = [(":status", "200"), ("grpc-status", grpc_status)]
    s.fleet.ends["a"].conn.send_headers(stream_id, trailers, end_stream=True)
    await s.step()


async def test_the_balancer_learns_the_same_outcomes() -> None:
    for code, outcome in GRPC_OUTCOMES.items():
        async with setting() as s:
            await end_call(s, code)
            assert [outcome_of_status(status) for _, status in s.fleet.statuses] == [outcome], code


@pytest.mark.parametrize("verdict", [APP_CLIENT_ERROR, APP_REGRESSION])
async def test_the_reason_code_of_a_failure_follows_its_outcome(verdict: str) -> None:
    for code, outcome in GRPC_OUTCOMES.items():
        async with setting() as s:
            s.counters.on_client_error = lambda *_: (verdict, ())
            await end_call(s, code)
            expected = {SUCCESS: [], CLIENT_ERROR: [verdict], ERROR: [GRPC_ERROR]}
            assert list(s.counters.failures.by_reason) == expected[outcome], code


async def test_a_method_that_is_no_longer_implemented_is_unusual_and_names_the_changed_entry() -> None:
    entry = ("http-route", "db")
    async with setting() as s:
        s.counters.on_client_error = lambda *_: (APP_REGRESSION, entry)
        await end_call(s, "12")
        (streak,) = s.counters.failures.streaks(1, 0.0, OUTBOUND, "web", "db")
        assert (streak.reason, streak.entry, streak.is_unusual) == (GRPC_ERROR, entry, True)
