"""The search and its reports, against models of applications."""

from __future__ import annotations

import itertools
import random
from contextlib import suppress

import pytest

from pytest_lictor.explore import summary
from pytest_lictor.explore.calls import Edge, Kind, Operation, Recording, format_faults, parse_faults
from pytest_lictor.explore.page import page
from pytest_lictor.explore.search import Outcome, Search, Verdict

KINDS = (Kind.RESET, Kind.ERROR, Kind.LOST_REPLY)


class Exploration:
    """Explores ``test(call)``, in which ``call(upstream)`` returns the call's fault. A run takes a second."""

    def __init__(self, test, depth=1, budget_s=10_000):
        self.runs = 0
        self.search = Search(depth, KINDS, budget_s, recovery_s=10, now=lambda: self.runs)
        steps = self.search.steps()
        step = next(steps)
        with suppress(StopIteration):
            while True:
                step = steps.send(self._run(test, step))
        self.failures = [format_faults(failure.faults) for failure in self.search.failures]
        self.failing_sets = [{fault.call.edge.upstream for fault in one.faults} for one in self.search.failures]
        self.text = summary.summary(self.search, {})

    def _run(self, test, step):
        self.runs += 1
        recording = Recording(step.faults)

        def call(upstream, operation="GET /", caller="app"):
            return recording.add(Edge(caller, upstream), Operation(operation, is_read=operation.startswith("GET")))

        try:
            test(call)
        except AssertionError as error:
            return Outcome(recording.calls, not recording.unreached, error)
        return Outcome(recording.calls, not recording.unreached)


def home_page(call):
    """A video site with two levels of fallbacks."""
    assert not call("app", caller="mobile")
    assert not call("profile")
    if call("bookmarks"):
        call("telemetry", "POST /")
        assert not call("trending")
    assert not call("list")
    if call("personal-picks") and call("global-picks"):
        assert not call("trending")
    assert not call("ratings")


def test_it_finds_exactly_the_minimal_failures_in_few_runs():
    done = Exploration(home_page, depth=3)
    assert done.failing_sets == [
        {"app"},
        {"profile"},
        {"list"},
        {"ratings"},
        {"bookmarks", "trending"},
        {"personal-picks", "global-picks", "trending"},
    ]
    assert done.runs < 100  # with the clean runs and the repetitions
    roles = {edge.upstream: role for edge, role in summary.dependencies(done.search).items()}
    assert roles["profile"].startswith("needed: ")
    assert roles["bookmarks"] == "has a fallback: telemetry, trending"
    assert roles["trending"] == "needed after a fault of app -> bookmarks"
    assert roles["telemetry"] == "no retry or fallback, and the test accepts the result"


@pytest.mark.parametrize("seed", range(10))
def test_it_agrees_with_trying_every_set_even_if_calls_change_places(seed):
    generator = random.Random(seed)
    names = "abcde"
    fatal = [set(generator.sample(names, generator.randint(1, 3))) for _ in range(3)]

    def test(call):
        failed = {name for name in generator.sample(names, len(names)) if call(name)}
        assert not any(names <= failed for names in fatal)

    minimal = {frozenset(one) for one in fatal if not any(other < one for other in fatal)}
    assert sorted(map(sorted, Exploration(test, depth=3).failing_sets)) == sorted(map(sorted, minimal))


def retried_write(call):
    faults = itertools.takewhile(bool, (call("db", "COMMIT") for _ in range(3)))
    assert Kind.LOST_REPLY not in list(faults)


def test_a_failure_says_how_to_replay_it():
    done = Exploration(retried_write)
    first, _, replay = summary.failures(done.search).splitlines()
    assert first == "1 of 3 runs failed: app -> db, COMMIT #1: lost reply"
    assert replay == '    Replay: mesh.explore(only="app -> db, COMMIT #1: lost reply")'


def test_a_failure_that_does_not_repeat_is_only_listed():
    runs = itertools.count()

    def test(call):
        call("db")
        assert next(runs) not in (2, 4)

    done = Exploration(test)
    assert done.failures == []
    assert "Failed, but not each time (1):\n  app -> db, GET / #1: reset" in done.text


@pytest.mark.parametrize(("broken_runs", "verdicts"), [(4, [Verdict.PASSED] * 3), (99, [Verdict.NO_RECOVERY])])
def test_clean_runs_wait_for_recovery(broken_runs, verdicts):
    left = 0

    def test(call):
        nonlocal left
        left -= 1
        assert left < 0
        if call("db") is Kind.RESET:
            left = broken_runs

    done = Exploration(test)
    assert [trial.verdict for trial in done.search.trials] == verdicts
    assert ("reset (the application did not recover)" in done.text) == (len(verdicts) == 1)
    assert ("a later one passed (1)" in done.text) == (len(verdicts) == 3)


def test_an_app_that_never_reconnects_has_not_recovered_even_if_the_test_accepts_errors():
    is_broken = False

    def test(call):
        nonlocal is_broken
        is_broken = is_broken or bool(call("db"))

    message = summary.failures(Exploration(test).search)
    assert "reset (the application did not recover)\n    AssertionError: clean runs no longer make" in message


def test_an_upstream_that_only_one_of_the_first_runs_calls_need_not_be_called_again():
    runs = itertools.count()

    def test(call):
        if next(runs) in (1, 2):  # the second clean run, and the first one with a fault
            call("telemetry")

    assert Exploration(test).search.trials[0].verdict is Verdict.PASSED


def test_calls_whose_names_change_are_not_counted_as_passed():
    runs = itertools.count()
    done = Exploration(lambda call: call("api", f"GET /{next(runs)}"))
    assert done.text.startswith("0 of 3 runs passed")
    assert not done.search.has_injected


def test_the_budget_ends_the_search_and_the_rest_is_listed():
    done = Exploration(lambda call: [call(name) for name in "abcd"], budget_s=6)
    assert done.text.startswith("2 of 2 runs passed, and more remain")
    assert "Not tried, because the search ended early (10):\n  app -> a, GET / #1: lost reply" in done.text


def test_the_page_marks_what_broke_the_test_and_keeps_names_as_text():
    def test(call):
        call("cache")
        assert not call("db", "<script>"), "<script>"

    html = page(Exploration(test).search, {Edge("app", "bank"): "TLS"})
    assert "<script" not in html
    assert [html.count(f'<path class="{name}"') for name in ("bad", "good", "dim")] == [1, 1, 1]


def test_faults_are_parsed_as_they_are_printed():
    text = "web -> api, GET /a:b,c #2: lost reply; api -> db, pkg.Db/Put #1: hang"
    assert format_faults(parse_faults(text)) == text
    assert parse_faults("a->b,COMMIT: Reset") == parse_faults("a -> b, COMMIT #1: reset")


@pytest.mark.parametrize("text", ["", "web -> api: reset", "web -> api, GET / #1: crash"])
def test_a_wrong_fault_is_explained(text):
    with pytest.raises(ValueError, match=r"Write, for example|Choose from"):
        parse_faults(text)


def test_a_call_that_a_retry_renumbers_is_reported_once():
    def test(call):
        if call("queue", "EXEC"):
            call("queue", "EXEC")
        assert call("queue", "EXEC") is not Kind.LOST_REPLY

    assert Exploration(test, depth=2).failures == ["app -> queue, EXEC #2: lost reply"]


def test_calls_are_numbered_from_one():
    with pytest.raises(ValueError, match="does not name a fault"):
        parse_faults("web -> db, COMMIT #0: reset")
