"""An agent's call statistics: monotonic totals and recent rates."""

import pytest

from node.backend.protocol.reports import PAIRS_MAX, AgentTraffic, PairTraffic
from node.observability.traffic.ledger import KEEP_S, Ledger, requests_until
from node.observability.traffic.merge import traffic_of
from raftstate.model.proxy.traffic import CallerCounts, ObservedRequest, Refusal, SidecarTraffic
from raftstate.model.values.latency import LATENCY_BOUNDS_S

AT = 1_800_000_000.0


def report(*callers: CallerCounts, since: float = AT) -> SidecarTraffic:
    return SidecarTraffic(since, callers)


def only(ledger: Ledger, at: float = AT) -> PairTraffic:
    (row,) = ledger.rows(at)
    return row


def test_rates_cover_the_last_seconds_regardless_of_report_interval() -> None:
    ledger = Ledger()
    ledger.record("api-1", "api", report(), 0.0)
    for second in range(2, 62, 2):  # 5 calls a second, one of them an error
        counts = CallerCounts("web", calls=5 * second, errors=second, last_call=AT)
        ledger.record("api-1", "api", report(counts), float(second))
    row = only(ledger)
    assert (row.source, row.destination, row.calls, row.errors) == ("web", "api", 300, 60)
    assert row.calls_per_s == pytest.approx(5.0)
    assert row.errors_per_s == pytest.approx(1.0)
    for second in range(62, 90, 2):  # what has not changed is not reported
        ledger.record("api-1", "api", report(), float(second))
    assert only(ledger).calls_per_s == 0.0
    ledger.record("api-1", "api", report(CallerCounts("web", calls=320, last_call=AT)), 90.0)
    assert only(ledger).calls_per_s == pytest.approx(2.0), "20 calls in 10 s, though the counts were equal for long"


def test_the_start_of_failures_is_reported() -> None:
    ledger = Ledger()
    found = [
        ledger.record("api-1", "api", report(CallerCounts("web", calls=9, errors=errors, refusals=refusals)), at)
        for at, (errors, refusals) in enumerate([(0, 0), (1, 0), (2, 0), (2, 0), (2, 1)])
    ]
    assert found == [False, True, False, False, True]


def test_latencies_are_those_of_the_last_seconds() -> None:
    ledger = Ledger()
    buckets = [0] * 15
    for second in range(0, 60, 2):
        buckets[0 if second < 40 else 5] += 10
        counts = CallerCounts("web", "http", calls=sum(buckets), latency=tuple(buckets), last_call=AT)
        ledger.record("api-1", "api", report(counts), float(second))
    latency = only(ledger).latency
    assert latency[5] >= 50
    assert latency[0] == 0


def test_a_sidecar_that_comes_back_with_its_counters_is_not_counted_twice() -> None:
    ledger = Ledger()
    ledger.record("api-1", "api", report(CallerCounts("web", calls=10, active=2, last_call=AT)), 0.0)
    ledger.end("api-1")
    assert (only(ledger).calls, only(ledger).active) == (10, 0)
    ledger.record("api-1", "api", report(CallerCounts("web", calls=12, last_call=AT)), 5.0)
    assert only(ledger).calls == 12
    ledger.record("api-1", "api", report(CallerCounts("web", calls=3, last_call=AT), since=AT + 9), 9.0)
    assert only(ledger).calls == 15, "a new process began at 0"


def test_several_sidecars_of_a_service_are_one_pair_and_the_last_refusal_is_shown() -> None:
    ledger = Ledger()
    first, last = Refusal("denied", "1", "first"), Refusal("denied", "2", "last")
    ledger.record("api-1", "api", report(CallerCounts("web", refusals=1, last_refusal=AT, refused_by=last)), 0.0)
    ledger.record("api-2", "api", report(CallerCounts("web", refusals=2, last_refusal=AT - 1, refused_by=first)), 0.0)
    row = only(ledger)
    assert (row.calls, row.refusals, row.refused_by) == (0, 3, last)


def test_memory_is_bounded_and_old_pairs_are_forgotten() -> None:
    ledger = Ledger()
    for number in range(PAIRS_MAX + 10):
        ledger.record(f"s{number}", f"s{number}", report(CallerCounts("web", calls=1, last_call=AT + number)), 0.0)
        ledger.end(f"s{number}")
    rows = ledger.rows(AT)
    assert len(rows) <= PAIRS_MAX
    assert f"s{PAIRS_MAX + 9}" in {row.destination for row in rows}
    assert "s0" not in {row.destination for row in rows}
    assert ledger.rows(AT + KEEP_S + PAIRS_MAX + 11) == ()


def test_buckets_from_another_release_are_ignored() -> None:
    ledger = Ledger()
    ledger.record("api-1", "api", report(CallerCounts("web", "http", calls=1, latency=(1, 2))), 0.0)
    assert ledger.rows(AT) == ()


def test_calls_rejected_by_the_callers_sidecar_count_for_their_destination() -> None:
    ledger = Ledger()
    by = Refusal("denied", "", "No intention lets web call api.")
    for second, refusals in ((0.0, 0), (2.0, 4)):
        counts = CallerCounts("web", refusals=refusals, last_refusal=AT, refused_by=by, destination="api")
        ledger.record("web-1", "web", SidecarTraffic(AT, refused=(counts,)), second)
    ledger.record("api-1", "api", report(CallerCounts("web", "http", calls=3, refusals=1, last_call=AT - 1)), 2.0)
    row = only(ledger)
    assert (row.source, row.destination, row.calls, row.refusals, row.refused_by) == ("web", "api", 3, 5, by)
    assert row.refusals_per_s == pytest.approx(2.0)
    assert row.protocol == "http"


@pytest.mark.parametrize("per_s", [2, 5, 20])
def test_past_rejections_do_not_reappear(per_s: int) -> None:
    """Also when the last of them leave the seconds of which rates are told."""
    ledger, refused = Ledger(), []
    for tick in range(40):  # refused for three seconds, then admitted
        now = tick / 2
        calls, refusals = int(max(0.0, now - 3) * per_s), int(min(now, 3.0) * per_s)
        counts = CallerCounts("web", calls=calls, refusals=refusals, last_call=AT + now if calls else 0.0,
                              last_refusal=AT + min(now, 3.0))  # fmt: skip
        ledger.record("api-1", "api", report(counts), now)
        (pair,) = traffic_of([("n1", AgentTraffic(tuple(ledger.rows(AT + now))))], ())["Pairs"]
        refused.append(pair["RefusalsPerSecond"] > 0)
    assert refused.index(False, 2) < 20
    assert not any(refused[refused.index(False, 2) :]), refused


def test_late_failures_do_not_exceed_the_calls_of_the_window() -> None:
    ledger = Ledger()
    for now, calls, errors in ((0.0, 50, 0), (10.0, 60, 60)):
        counts = CallerCounts("web", calls=calls, errors=errors, last_call=now)
        ledger.record("api-1", "api", SidecarTraffic(since=1.0, callers=(counts,)), now)
    (row,) = ledger.rows(10.0)
    assert (row.calls_per_s, row.errors_per_s, row.errors) == (1.0, 1.0, 60)


def test_a_connection_that_has_been_open_for_a_week_is_kept() -> None:
    ledger = Ledger()
    ledger.record("db-1", "db", report(CallerCounts("web", calls=1, active=1, last_call=AT)), 0.0)
    assert only(ledger, AT + KEEP_S + 1).active == 1


def test_paths_are_folded_before_a_report_drops_them() -> None:
    requests = tuple(ObservedRequest("GET", f"/users/u{number}", AT, once=True) for number in range(500))
    callers = [CallerCounts(f"web-{n}", "http", calls=500, last_call=AT, requests=requests) for n in range(12)]
    ledger = Ledger()
    ledger.record("api-1", "api", report(*callers), 0.0)
    assert all(item.method for row in ledger.rows(AT) for item in row.requests)


def test_an_older_sidecar_hides_neither_unparsed_requests_nor_those_in_flight() -> None:
    ledger = Ledger()
    undeclared = CallerCounts("web", "http", 1, latency=(1,) + (0,) * len(LATENCY_BOUNDS_S), last_call=AT)
    ledger.record("api-1", "api", SidecarTraffic(1.0, (undeclared,)), 0.0)
    declared = CallerCounts("web", "http", 1, active=1, last_call=AT, requests=(ObservedRequest("GET", "/a", AT),))
    ledger.record("api-1", "api", SidecarTraffic(2.0, (declared,)), 0.0)
    (pair,) = ledger.rows(AT)
    assert {row.path: row.until for row in requests_until(pair, AT + 9)} == {"": 0.0, "/a": AT + 9}


def test_the_largest_tables_give_way_in_a_full_report() -> None:
    def caller(name: str, paths: list[str]) -> CallerCounts:
        requests = tuple(ObservedRequest("GET", path, AT, once=True) for path in paths)
        return CallerCounts(name, "http", calls=len(paths), last_call=AT, requests=requests)

    crawlers = [caller(f"edge-{n}", [f"/cart;id={number}" for number in range(1000)]) for n in range(5)]
    paths = [f"/books/{letter}" for letter in "abcdefghij"]
    ledger = Ledger()
    ledger.record("api-1", "api", report(*crawlers, caller("shop", paths)), 0.0)
    *others, shop = ledger.rows(AT)
    assert [item.path for item in shop.requests] == paths, "neither folded nor dropped"
    assert [len(row.requests) for row in others] == [1000, 1000, 1000, 1000, 1]
