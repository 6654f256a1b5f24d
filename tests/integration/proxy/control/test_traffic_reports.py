"""When a sidecar reports its traffic, and what the reports contain."""

import subprocess
from collections.abc import Callable, Sequence
from typing import Any, cast

import msgspec
import pytest

from proxy.config.configuration import Configuration
from proxy.control.traffic_reports import TrafficReports
from proxy.roles.report import ProxyReport
from raftstate.model.proxy.breakdown import BY_INSTANCE, BY_SUBSET, BreakdownRow
from raftstate.model.proxy.external import STATES_MAX, ExternalState
from raftstate.model.proxy.route_traffic import RouteCounts
from raftstate.model.proxy.sidecar import Watch
from raftstate.model.proxy.traffic import (
    CallerCounts,
    EjectedInstance,
    ObservedRequest,
    SidecarTraffic,
    Tap,
    TappedCall,
)
from raftstate.model.values.latency import Histogram
from raftstate.model.values.outcomes import Outcomes
from raftstate.model.wire import to_json
from tests.support.nodes.released import (
    command,
    released,
)


class Counted:
    """A sidecar with these calls."""

    def __init__(self, **calls: int) -> None:
        self.calls = calls
        self.config = Configuration()
        self.has_old_tls = False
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

    def take_breakdown(self) -> tuple[BreakdownRow, ...]:
        return ()

    def tap(self, taps: Sequence[Tap], take: Callable[[TappedCall], None]) -> None:
        self.taps.append(len(taps))
        self.take = take


def report_of(callers: tuple[CallerCounts, ...] = (), refused: tuple[CallerCounts, ...] = ()) -> SidecarTraffic:
    """Return the report of a `Counted` with these changes."""
    state = Counted().report()
    return SidecarTraffic(
        5.0, callers, refused=refused, ejected=state.ejected, observations=state.observations, breakdown=()
    )


def test_nothing_is_reported_to_an_agent_that_has_not_asked() -> None:
    reports = TrafficReports(Counted(web=1), 5.0)
    assert reports.report_if_due(100.0) is None
    reports.watch(Watch(10.0))
    assert reports.report_if_due(100.0) is not None
    reports.reset()
    assert reports.report_if_due(200.0) is None, "the next agent has not asked"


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
    assert first == report_of((CallerCounts("web", calls=1), CallerCounts("cart", calls=1)))
    assert reports.report_if_due(1.0) == first
    reports.mark_reported(first, 1.0)
    assert reports.report_if_due(5.0) is None
    sidecar.calls["web"] = 2
    assert reports.report_if_due(11.0) == report_of((CallerCounts("web", calls=2),))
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
    assert first == report_of((CallerCounts("web", calls=1),), refused=(own,))
    reports.mark_reported(first, 0.0)
    assert reports.report_if_due(10.0) == report_of()


def test_an_acknowledgement_has_a_bounded_number_of_states_with_failures_first() -> None:
    states = tuple(ExternalState(f"x{number}", error="refused" if number == 700 else "") for number in range(1000))

    class Gateway(Counted):
        providers_to_refresh = take_demands = staticmethod(tuple)

        def status(self) -> ProxyReport:
            return ProxyReport(external=states)

    reports = TrafficReports(Gateway(), 5.0)
    reports.watch(Watch(10.0))
    assert reports.next_ack(0.0, 1).external == (states[700], *states[: STATES_MAX - 1])


def test_route_counts_are_sent_once_and_in_reports_of_bounded_size() -> None:
    routes = tuple(RouteCounts("web", f"{n:0250}", requests=n) for n in range(1000))

    class Gateway(Counted):
        def report(self) -> ProxyReport:
            return ProxyReport(routes=routes)

    reports = TrafficReports(Gateway(), 5.0)
    reports.watch(Watch(10.0))
    sent: list[RouteCounts] = []
    for now in (10.0, 20.0, 30.0):
        report = reports.report_if_due(now) or SidecarTraffic(0.0)
        assert len(to_json(report)) < 200 * 1024
        reports.mark_reported(report, now)
        sent += report.routes
    assert sent == list(routes[:0:-1])


def filled(kind):
    """Return a struct in which no text or number has its default value."""
    values = {str: "x", int: 1, float: 1.0}
    return kind(**{field.name: values[field.type] for field in msgspec.structs.fields(kind) if field.type in values})


@pytest.mark.slow
def test_the_previous_release_can_parse_a_full_report() -> None:
    class Busy(Counted):
        def report(self) -> ProxyReport:
            return ProxyReport(traffic=(filled(CallerCounts),), ejected=(filled(EjectedInstance),))

        def take_breakdown(self) -> tuple[BreakdownRow, ...]:
            return (BreakdownRow("api", BY_SUBSET, "canary", filled(Outcomes)),)

    reports = TrafficReports(Busy(), 5.0)
    reports.watch(Watch(10.0))
    script = (
        "import sys, node.config.input.consul_json as parser;"
        "from raftstate.model.proxy.traffic import SidecarTraffic;"
        "parser.loads(sys.stdin.buffer.read(), SidecarTraffic)"
    )
    report = to_json(reports.report_if_due(10.0))
    done = subprocess.run(command(released(), "-c", script), input=report, capture_output=True, check=False)
    assert done.returncode == 0, done.stderr.decode()


def test_fine_latencies_and_breakdowns_are_reported() -> None:
    fine = Histogram.of([1.1])
    rows = tuple(BreakdownRow("api", by, "v2", Outcomes(1)) for by in (BY_SUBSET, BY_INSTANCE))

    class Timed(Counted):
        take_breakdown = staticmethod(lambda: rows)

        def report(self) -> ProxyReport:
            routes = (RouteCounts("http", "shop", 1, fine_latency=fine),)
            return ProxyReport(traffic=(CallerCounts("web", fine_latency=fine),), routes=routes)

    def report(**fields: Any) -> SidecarTraffic:
        reports = TrafficReports(cast(Any, Timed()), 5.0)
        reports.watch(Watch(2.0, **fields))
        return reports.report_if_due(0.0) or SidecarTraffic(0.0)

    assert to_json(report()).count(b"FineLatency") == 2
    assert report().breakdown == rows[:1]
    assert report(breakdowns=("api",)).breakdown == rows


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
