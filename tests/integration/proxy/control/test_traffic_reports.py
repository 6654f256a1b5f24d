"""When a sidecar reports its traffic, and what the reports contain."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Callable, Sequence
from typing import Any, cast

import msgspec
import pytest

from node.observability.traffic import older
from proxy.config.configuration import Configuration
from proxy.control.older_agents import compatible_counts, compatible_observations, compatible_probes
from proxy.control.traffic_reports import TrafficReports
from proxy.roles.report import ProxyReport
from raftstate.model.proxy.breakdown import BY_INSTANCE, BY_SUBSET, BreakdownRow
from raftstate.model.proxy.external import STATES_MAX, ExternalState
from raftstate.model.proxy.observations import FailureStreak, ProxyObservations
from raftstate.model.proxy.route_traffic import RouteCounts
from raftstate.model.proxy.sidecar import ProbeReport, ProbeResult, SidecarAck, Watch
from raftstate.model.proxy.traffic import (
    CallerCounts,
    EjectedInstance,
    ObservedRequest,
    RefusalCause,
    SidecarTraffic,
    Tap,
    TappedCall,
)
from raftstate.model.values.latency import Histogram
from raftstate.model.values.outcomes import Outcomes
from raftstate.model.wire import to_json
from tests.support.nodes.released import (
    RELEASES,
    V0_2,
    V0_3,
    V0_4,
    V0_5,
    V0_6,
    V0_7,
    V0_8,
    V0_9,
    V0_10,
    V0_11,
    V0_12,
    V0_13,
    Release,
    command,
    released,
)


class Counted:
    """A sidecar with these calls."""

    def __init__(self, **calls: int) -> None:
        self.calls = calls
        self.config = Configuration()
        self.taps: list[int] = []
        self.take: Callable[[TappedCall], None] = lambda call: None

    def traffic(self) -> list[CallerCounts]:
        return [CallerCounts(name, calls=count) for name, count in self.calls.items()]

    def report(self) -> ProxyReport:
        return ProxyReport(
            traffic=tuple(self.traffic()), ejected=(EjectedInstance("db", "db-2", cause="unreachable"),)
        )

    def status(self) -> ProxyReport:
        return self.report()

    def tap(self, taps: Sequence[Tap], take: Callable[[TappedCall], None]) -> None:
        self.taps.append(len(taps))
        self.take = take


def test_nothing_is_reported_to_an_agent_that_has_not_asked() -> None:
    reports = TrafficReports(Counted(web=1), 5.0)
    assert reports.report_if_due(100.0) is None
    reports.watch(Watch(10.0))
    assert reports.report_if_due(100.0) is not None
    reports.reset()
    assert reports.report_if_due(200.0) is None, "the next agent may be an older one"
    assert to_json(SidecarAck(draining=True)) == b'{"Draining":true}', "which refuses fields that it does not know"


def test_fields_that_older_agents_reject_are_sent_only_on_request() -> None:
    class Failing(Counted):
        def traffic(self) -> list[CallerCounts]:
            text, code = "api-1 responded with 500", "server-error"
            return [CallerCounts("web", calls=1, errors=1, last_error=7.0, failed_by=text, failure_reason=code)]

    reports = TrafficReports(Failing(), 5.0)
    reports.watch(Watch(10.0))
    (counts,) = (plain := reports.report_if_due(10.0) or SidecarTraffic(0.0)).callers
    assert (counts.errors, counts.failed_by, plain.ejected) == (1, "", ())
    assert not [name for name in (b"LastError", b"FailedBy", b"LeftOut") if name in to_json(plain)]
    reports.watch(Watch(10.0, details=True))
    told = reports.report_if_due(20.0) or SidecarTraffic(0.0)
    assert (told.callers[0].failed_by, told.ejected) == ("api-1 answered 500", (EjectedInstance("db", "db-2"),))
    assert b"FailureReason" not in to_json(plain) + to_json(told)
    reports.watch(Watch(10.0, details=True, reason_codes=True))
    assert (reports.report_if_due(30.0) or plain).callers[0].failure_reason == "server-error"
    assert (reports.report_if_due(30.0) or plain).ejected[0].cause == "unreachable"


def test_a_report_is_due_at_once_when_calls_begin_to_fail() -> None:
    errors = 0

    class Failing(Counted):
        def traffic(self) -> list[CallerCounts]:
            return [CallerCounts("web", calls=9, errors=errors)]

    reports, now = TrafficReports(Failing(), 5.0), 0.0

    def report() -> None:
        nonlocal now
        now += 2.0
        reports.mark_reported(reports.report_if_due(now) or SidecarTraffic(5.0), now)

    reports.watch(Watch(2.0))
    report()
    assert reports.is_watched
    assert not reports.failures_started()
    errors = 1
    assert reports.failures_started()
    assert reports.report_if_due(now) is not None
    report()
    errors = 2
    assert not reports.failures_started(), "they failed before"
    report()
    report()
    errors = 3
    assert reports.failures_started(), "there was a report without errors"
    reports.watch(Watch(15.0))
    assert not reports.is_watched


def test_only_changes_are_sent_and_are_resent_until_accepted() -> None:
    sidecar = Counted(web=1, cart=1)
    reports = TrafficReports(sidecar, 5.0)
    reports.watch(Watch(10.0))
    first = reports.report_if_due(0.0)
    assert first == SidecarTraffic(5.0, (CallerCounts("web", calls=1), CallerCounts("cart", calls=1)))
    assert reports.report_if_due(1.0) == first
    reports.mark_reported(first, 1.0)
    assert reports.report_if_due(5.0) is None
    sidecar.calls["web"] = 2
    assert reports.report_if_due(11.0) == SidecarTraffic(5.0, (CallerCounts("web", calls=2),))
    reports.watch(Watch(2.0))
    assert reports.report_if_due(2.0) is not None, "somebody begins to look"


def test_calls_are_observed_only_while_there_is_a_viewer() -> None:
    sidecar = Counted()
    reports = TrafficReports(sidecar, 5.0)
    told: list[int] = []
    reports.on_call = lambda: told.append(1)
    reports.watch(Watch(10.0))
    assert sidecar.taps == [], "the observer costs something, and nobody looks"
    reports.watch(Watch(10.0, (Tap("1", "api"),)))
    call = TappedCall("", "web", "", "api", "api-1", "tcp", "", "", 0, "app", 1.0)
    sidecar.take(call)
    sidecar.take(call)
    assert told == [1], "one answer takes both"
    assert reports.take_calls() == (call, call)
    assert reports.take_calls() == ()
    reports.reset()
    assert sidecar.taps == [1, 0]


def test_rejected_calls_from_the_local_app_are_reported_separately() -> None:
    own = CallerCounts("web", refusals=1, destination="api")

    class Caller(Counted):
        def traffic(self) -> list[CallerCounts]:
            return [*super().traffic(), own]

    reports = TrafficReports(Caller(web=1), 5.0)
    reports.watch(Watch(10.0))
    first = reports.report_if_due(0.0)
    assert first == SidecarTraffic(5.0, (CallerCounts("web", calls=1),), refused=(own,))
    reports.mark_reported(first, 0.0)
    assert reports.report_if_due(10.0) == SidecarTraffic(5.0)


def test_an_acknowledgement_has_a_bounded_number_of_states_with_failures_first() -> None:
    states = tuple(ExternalState(f"x{number}", error="refused" if number == 700 else "") for number in range(1000))

    class Gateway(Counted):
        providers_to_refresh = take_demands = staticmethod(tuple)

        def status(self) -> ProxyReport:
            return ProxyReport(external=states)

    reports = TrafficReports(Gateway(), 5.0)
    reports.watch(Watch(10.0, details=True, reason_codes=True))
    assert reports.next_ack(0.0, 1).external == (states[700], *states[: STATES_MAX - 1])
    reports.watch(Watch(10.0, details=True))
    assert reports.next_ack(0.0, 1).external == states, "an older agent selects taps by these names"


def test_route_counts_are_sent_once_and_in_reports_of_bounded_size() -> None:
    routes = tuple(RouteCounts("web", f"{n:0250}", requests=n) for n in range(1000))

    class Gateway(Counted):
        def report(self) -> ProxyReport:
            return ProxyReport(routes=routes)

    reports = TrafficReports(Gateway(), 5.0)
    reports.watch(Watch(10.0, details=True))
    assert b"Routes" not in to_json(reports.report_if_due(0.0)), "older agents reject the field"
    reports.watch(Watch(10.0, details=True, reason_codes=True))
    sent: list[RouteCounts] = []
    for now in (10.0, 20.0, 30.0):
        report = reports.report_if_due(now) or SidecarTraffic(0.0)
        assert len(to_json(report)) < 200 * 1024
        reports.mark_reported(report, now)
        sent += report.routes
    assert sent == list(routes[:0:-1])


WATCH_OPTIONS_OF_0_7 = ("details", "reason_codes", "failing_targets", "call_outcomes", "figures")


def filled(kind):
    """Return a struct in which no text or number has its default value."""
    values = {str: "x", int: 1, float: 1.0}
    return kind(**{field.name: values[field.type] for field in msgspec.structs.fields(kind) if field.type in values})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("release", "parser", "watch"),
    [
        (V0_2, "node.consul_json", Watch(10.0)),
        (V0_3, "node.input.consul_json", Watch(10.0, details=True)),
        (V0_4, "node.input.consul_json", Watch(10.0, details=True, reason_codes=True)),
        (V0_5, "node.input.consul_json", Watch(10.0, details=True, reason_codes=True)),
        (V0_6, "node.input.consul_json", Watch(10.0, details=True, reason_codes=True, failing_targets=True)),
        (V0_7, "node.input.consul_json", Watch(10.0, **dict.fromkeys(WATCH_OPTIONS_OF_0_7, True))),
        (V0_8, "node.config.input.consul_json", Watch(10.0, **dict.fromkeys(WATCH_OPTIONS_OF_0_7, True))),
        (V0_9, "node.config.input.consul_json", Watch(10.0, **dict.fromkeys(WATCH_OPTIONS_OF_0_7, True))),
        (V0_10, "node.config.input.consul_json", Watch(10.0, **dict.fromkeys(WATCH_OPTIONS_OF_0_7, True))),
        (V0_11, "node.config.input.consul_json", Watch(10.0, **dict.fromkeys(WATCH_OPTIONS_OF_0_7, True))),
        (V0_12, "node.config.input.consul_json", Watch(10.0, **dict.fromkeys(WATCH_OPTIONS_OF_0_7, True))),
        (V0_13, "node.config.input.consul_json", Watch(10.0, **dict.fromkeys(WATCH_OPTIONS_OF_0_7, True))),
    ],
    ids=[release.commit for release in RELEASES],
)
def test_a_released_agent_can_parse_a_full_report(release: Release, parser: str, watch: Watch) -> None:
    class Busy(Counted):
        def report(self) -> ProxyReport:
            return ProxyReport(traffic=(filled(CallerCounts),), ejected=(filled(EjectedInstance),))

        def take_breakdown(self) -> tuple[BreakdownRow, ...]:
            return (BreakdownRow("api", BY_SUBSET, "canary", filled(Outcomes)),)

    reports = TrafficReports(Busy(), 5.0)
    reports.watch(watch)
    model = "raftstate.model.proxy" if release.level >= V0_8.level else "raftstate.model"
    script = (
        f"import sys, {parser} as parser; from {model}.traffic import SidecarTraffic;"
        "parser.loads(sys.stdin.buffer.read(), SidecarTraffic)"
    )
    report = to_json(reports.report_if_due(10.0))
    done = subprocess.run(command(released(release), "-c", script), input=report, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr.decode()


def test_failing_targets_are_sent_only_to_an_agent_that_accepts_them() -> None:
    class Unresolved(Counted):
        def report(self) -> ProxyReport:
            return ProxyReport(observations=ProxyObservations(failing_targets=(FailureStreak("unknown-name"),)))

    reports = TrafficReports(Unresolved(), 5.0)
    for is_accepted in (False, True):
        reports.watch(Watch(10.0, details=True, reason_codes=True, failing_targets=is_accepted))
        assert (b"FailingTargets" in to_json(reports.report_if_due(10.0))) == is_accepted


@pytest.mark.parametrize("is_current", [False, True])
def test_an_agent_of_release_0_5_gets_none_of_the_newer_fields(is_current: bool) -> None:
    watch = Watch(1.0, details=True, reason_codes=True, failing_targets=True, call_outcomes=is_current)
    counts = CallerCounts("web", refusal_cause=RefusalCause(port="admin", kind="deny-permission"))
    streaks = (
        FailureStreak("abandoned", port="admin", is_unusual=True, refusal_kind="denied"),
        FailureStreak("stalled"),
    )
    sent = to_json([compatible_counts(counts, watch), compatible_observations(ProxyObservations(streaks), watch)])
    assert b"abandoned" in sent
    for word in (b"Port", b"Kind", b"IsUnusual", b"stalled"):
        assert (word in sent) == is_current


@pytest.mark.parametrize("is_current", [False, True])
def test_an_agent_of_release_0_10_gets_no_peer_cause(is_current: bool) -> None:
    watch = Watch(1.0, details=True, reason_codes=True, call_outcomes=True, peer_causes=is_current)
    parts = (
        compatible_counts(CallerCounts("web", refusal_cause=RefusalCause(peer_cause="injected")), watch),
        compatible_observations(ProxyObservations((FailureStreak("exhausted", peer_cause="ports"),)), watch),
        compatible_probes(ProbeReport("1", (ProbeResult("denied", peer_cause="ports"),)), watch),
    )
    assert [b"PeerCause" in to_json(part) for part in parts] == [is_current] * 3


@pytest.mark.parametrize(
    ("reason", "today", "earlier"),
    [
        ("abandoned", "did not complete its response", "gave no whole answer"),
        ("connect-failed", "did not accept the connection: refused", "took no connection: refused"),
        ("grpc-error", "responded with the gRPC status INTERNAL", "answered with the gRPC status INTERNAL"),
        ("injected-fault", "responded with 503 on purpose", "answered 503 on purpose"),
        ("invalid-response", "sent an invalid response", "gave no usable answer"),
        ("no-response", "did not respond in time", "did not answer in time"),
    ],
)
def test_an_agent_of_release_0_3_gets_the_words_that_it_parses(reason: str, today: str, earlier: str) -> None:
    counts = CallerCounts("web", failed_by=f"api-1 {today}", failure_reason=reason)
    sent = compatible_counts(counts, Watch(1.0, details=True)).failed_by
    assert sent == f"api-1 {earlier}"
    assert older.failure_text(sent) == older.failure_text(counts.failed_by) == counts.failed_by


def test_fine_latencies_and_breakdowns_go_only_to_an_agent_that_asks_for_them() -> None:
    fine = Histogram.of([1.1])
    rows = tuple(BreakdownRow("api", by, "v2", Outcomes(1)) for by in (BY_SUBSET, BY_INSTANCE))

    class Timed(Counted):
        take_breakdown = staticmethod(lambda: rows)

        def report(self) -> ProxyReport:
            routes = (RouteCounts("http", "shop", 1, fine_latency=fine),)
            return ProxyReport(traffic=(CallerCounts("web", fine_latency=fine),), routes=routes)

    def report(**fields: Any) -> SidecarTraffic:
        reports = TrafficReports(cast(Any, Timed()), 5.0)
        reports.watch(Watch(2.0, details=True, reason_codes=True, call_outcomes=True, **fields))
        return reports.report_if_due(0.0) or SidecarTraffic(0.0)

    assert not re.search(b"FineLatency|Breakdown|Watched", to_json(report()))
    assert to_json(report(figures=True)).count(b"FineLatency") == 2
    assert report(figures=True).breakdown == rows[:1]
    assert report(figures=True, breakdowns=("api",)).breakdown == rows


def test_release_0_13_gets_no_patterns() -> None:
    requests = (ObservedRequest("GET", "/a", 1.0, once=True), ObservedRequest("GET", "", 2.0, "/b/{n}"))
    counts = CallerCounts("web", requests=requests)
    assert compatible_counts(counts, Watch(1.0, path_patterns=True)).requests == requests
    older_requests = compatible_counts(counts, Watch(1.0)).requests
    assert to_json(older_requests) == b'[{"Method":"GET","Path":"/a","Last":1.0},{"Last":2.0}]'


class WithManyPaths(Counted):
    def traffic(self) -> list[CallerCounts]:
        requests = tuple(ObservedRequest("GET", f"/{number:0400}", 1.0) for number in range(400))
        return [CallerCounts(name, calls=n, last_call=n, requests=requests) for name, n in self.calls.items()]


def test_paths_that_do_not_fit_into_a_report_follow_in_the_next() -> None:
    sidecar = WithManyPaths(a=1, b=1, c=1, d=1)
    reports = TrafficReports(sidecar, 5.0)
    reports.watch(Watch(1.0))
    sources = []
    for now in (0.0, 10.0):
        report = reports.report_if_due(now)
        assert report is not None
        reports.mark_reported(report, now)
        sources.append([counts.source for counts in report.callers])
        sidecar.calls = dict.fromkeys(sidecar.calls, 2)
    assert sources == [["a", "b"], ["c", "d"]]
