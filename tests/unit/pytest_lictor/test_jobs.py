"""Explorations of applications with background jobs, on a simulated clock."""

import heapq
import itertools
import math
from contextlib import suppress

import pytest

from pytest_lictor.explore import summary
from pytest_lictor.explore.calls import Edge, RecordedCall, Status
from pytest_lictor.explore.effects import DEFAULT, Kind, parse_effects
from pytest_lictor.explore.gaps import Unexplored, gaps_of
from pytest_lictor.explore.protocols.http1 import operation_of
from pytest_lictor.explore.recording import Recording
from pytest_lictor.explore.relay import QUIET_S
from pytest_lictor.explore.search import Options, Search
from pytest_lictor.explore.steps import Outcome

PERIODS_S = [0.03, 0.055, 0.06, 0.065, 0.15, 0.3, 1, 3]


class App:
    def __init__(self):
        self.now = 0.0
        self._timers = []
        self._order = itertools.count()

    def call(self, request):
        """Return the call's fault."""
        call = RecordedCall(Edge("app", "api"), operation_of(*request.encode().split()))
        self._recording.add(call)
        if call.effect:
            call.affect()
        call.reply(Status.SUCCEEDED, "200")
        return call.kind

    def later(self, seconds, action):
        heapq.heappush(self._timers, (self.now + seconds, next(self._order), action))

    def poll(self, request, period_s, dies=False):
        self.later(period_s, lambda: (self.call(request) and dies) or self.poll(request, period_s, dies))

    def sleep(self, seconds):
        end = self.now + seconds
        while self._timers and self._timers[0][0] <= end:
            self.now, _, action = heapq.heappop(self._timers)
            action()
        self.now = end

    def explore(self, block):
        """Return the failures and the warnings; empty if there are none."""
        search = Search(Options(parse_effects(DEFAULT)), lambda: self.now)
        steps = search.steps()
        step = next(steps)
        with suppress(StopIteration):
            while True:
                step = steps.send(self._run(block, step))
        if search.failures:
            return summary.failures(search)
        return summary.listed(gap for gap in gaps_of(search, Unexplored()) if gap.is_doubt)

    def _run(self, block, step):
        recording = self._recording = Recording(step.faults)
        self.sleep(step.pause_s)
        idle = list(recording.calls)
        block()
        self.sleep(0.01)
        in_block = [call for call in recording.calls[len(idle) :] if not call.is_affected]
        deadline = self.now + step.wait_s
        while recording.awaits_call and self.now < deadline:
            self.sleep(0.01)
        self.sleep(QUIET_S)
        return Outcome(recording.calls, recording.hits, not recording.unreached, idle=idle, in_block=in_block)


@pytest.mark.parametrize("period_s", PERIODS_S)
@pytest.mark.parametrize("open_s", [0, 0.5, math.inf])
def test_a_poller_does_not_hide_a_breaker_that_stays_open(period_s, open_s):
    app = App()
    app.poll("GET /price", period_s)
    closes_at = 0

    def block():
        nonlocal closes_at
        if app.now >= closes_at and app.call("GET /price"):
            closes_at = app.now + open_s

    report = app.explore(block)
    if open_s == math.inf:
        assert "may not have recovered:\n  app -> api, GET /price (after app -> api, GET /price #" in report
    else:
        assert not report


@pytest.mark.parametrize("period_s", PERIODS_S)
@pytest.mark.parametrize("poll", ["GET /flags", "POST /heartbeat", "POST /charges"])
def test_a_healthy_poller_causes_no_warning(period_s, poll):
    app = App()
    app.poll(poll, period_s)
    assert not app.explore(lambda: app.call("POST /charges"))


@pytest.mark.parametrize("period_s", [0.03, 0.15, 0.3])
def test_a_poller_that_dies_has_not_recovered(period_s):
    app = App()
    app.poll("GET /flags", period_s, dies=True)
    report = app.explore(lambda: app.call("GET /price"))
    assert "GET /flags #1: reset (the application did not recover)" in report


def test_an_occasional_call_that_ceases_is_a_doubt():
    app = App()
    runs = itertools.count()
    is_dead = False

    def block():
        nonlocal is_dead
        is_dead = is_dead or (next(runs) % 2 and app.call("GET /flags"))

    assert app.explore(block).splitlines() == [
        "Not called again, so a background job may have died:",
        "  app -> api, GET /flags (after app -> api, GET /flags #1: reset)",
    ]


@pytest.mark.parametrize("kind", [Kind.RESET, Kind.ERROR, Kind.LOST_REPLY])
@pytest.mark.parametrize(
    ("first", "late"),
    [("POST /charges", "POST /charges"), ("POST /charges", "POST /refunds"), ("GET /cart", "POST /charges")],
)
def test_a_call_after_the_end_of_its_run_is_a_doubt(kind, first, late):
    app = App()
    report = app.explore(lambda: app.call(first) is kind and app.later(0.5, lambda: app.call(late)))
    assert f"Have the block wait for it:\n  app -> api, {late} (after " in report


def test_a_late_call_that_no_fault_causes_is_no_doubt():
    app = App()
    assert not app.explore(lambda: [app.call("POST /charges"), app.later(0.5, lambda: app.call("POST /mail"))])


def test_a_retry_within_the_run_needs_no_wait():
    app = App()
    assert not app.explore(lambda: app.call("POST /charges") and app.call("POST /charges"))
    assert app.now < 1
