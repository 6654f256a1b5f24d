"""Which waits a proxy counts, and the window that it reports."""

from proxy.control.wait_marks import WaitMarks
from proxy.http.waits import ONE_WAY_S, TcpTimer, WaitCounter
from proxy.message.head import RequestHead
from proxy.message.headers import Headers
from proxy.roles.report import ProxyReport, merged
from raftstate.model.proxy.waits import Waits
from raftstate.model.values.latency import Histogram


def counted(*requests: tuple[str, float]) -> tuple[int, int]:
    """Return how many of these targets and durations count as waits, and how many are set aside."""
    counter = WaitCounter()
    for number, (target, seconds) in enumerate(requests):
        counter.add_request(RequestHead(b"GET", target.encode(), Headers([])), seconds, float(number))
    return counter.ended.fine().total, counter.aside.fine().total


def test_a_long_request_counts_only_if_its_endpoint_has_been_prompt() -> None:
    prompt = [(f"/orders/{number}", 0.01) for number in range(10)]
    assert counted(*prompt, ("/orders/77", 5.0), ("/orders/78", 5.0)) == (12, 0)
    assert counted(*prompt[1:], ("/orders/77", 5.0)) == (9, 1)
    assert counted(*prompt, ("/events", 5.0)) == (10, 1)
    assert counted(*prompt, ("/orders/77?wait=30s", 5.0)) == (10, 1)


def test_a_long_poll_that_catches_up_stays_a_long_poll() -> None:
    assert counted(("/events", 30.0), *[("/events", 0.01)] * 15, ("/events", 30.0)) == (15, 2)


def test_a_connection_whose_last_message_needs_no_response_is_not_waiting() -> None:
    counter = WaitCounter()
    timer = TcpTimer(counter)
    timer.client_sent(40, 1.0)
    assert timer.waiting_since() == 0, "the protocol may have no responses at all"
    timer.server_sent(1.5)
    timer.server_sent(1.6)
    timer.client_sent(9, 2.0)
    timer.client_sent(40, 2.0 + 2 * ONE_WAY_S)
    assert timer.waiting_since() == 2.0 + 2 * ONE_WAY_S
    timer.server_sent(2.3)
    timer.client_sent(9, 3.0)
    assert timer.waiting_since() == 0
    assert (counter.ended.fine().total, round(counter.ended.fine().total_s, 1)) == (2, 0.6)


def totals(*seconds: float, **more: Histogram) -> list[Waits]:
    return [Waits("web", "db", is_inbound=False, is_tcp=True, ended=Histogram.of(seconds), **more)]  # type: ignore[arg-type]


def test_the_window_has_the_last_seconds_however_rare_reports_are() -> None:
    marks = WaitMarks()
    for number in range(10):
        marks.mark(totals(*[0.01] * number), 3.0 * number)
    window = marks.window(totals(*[0.01] * 9, 2.0), 30.0)
    (row,) = window.rows
    assert (window.elapsed_s, row.ended, row.latest) == (9.0, Histogram.of([0.01, 0.01, 2.0]), Histogram.of([2.0]))


def test_an_idle_pair_is_not_reported_unless_a_call_is_open() -> None:
    marks = WaitMarks()
    marks.mark(totals(0.01), 0.0)
    assert marks.window(totals(0.01), 9.0).rows == ()
    (row,) = marks.window(totals(0.01, open=Histogram.of([4.0])), 9.0).rows
    assert (row.ended.total, row.open.total) == (0, 1)


def test_the_waits_of_workers_add_up() -> None:
    workers = [ProxyReport(waits=tuple(totals(seconds, open=Histogram.of([3.0])))) for seconds in (0.1, 0.2)]
    assert list(merged(workers).waits) == totals(0.1, 0.2, open=Histogram.of([3.0, 3.0]))
