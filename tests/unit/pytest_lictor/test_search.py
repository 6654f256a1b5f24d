"""The search and its reports, against models of applications."""

import itertools
import random
from contextlib import suppress
from dataclasses import replace

import pytest

from pytest_lictor.explore import summary
from pytest_lictor.explore.calls import Edge, RecordedCall, Selection, Status, format_faults, parse_faults
from pytest_lictor.explore.effects import DEFAULT, Kind, parse_effects
from pytest_lictor.explore.gaps import Unexplored, gaps_of
from pytest_lictor.explore.page import page
from pytest_lictor.explore.protocols.http1 import operation_of
from pytest_lictor.explore.protocols.names import command, statement
from pytest_lictor.explore.recording import Recording
from pytest_lictor.explore.search import BASELINE_RUNS, Options, Search
from pytest_lictor.explore.steps import Outcome, Verdict


class Exploration:
    """Explores ``test(call)``, in which ``call(upstream)`` returns the call's fault. A run takes a second."""

    def __init__(self, test, depth=1, faults=DEFAULT, **options):
        self.runs = 0
        options.setdefault("budget_s", 10_000)
        self.search = Search(Options(parse_effects(faults), depth, **options), now=lambda: self.runs)
        steps = self.search.steps()
        step = next(steps)
        with suppress(StopIteration):
            while True:
                step = steps.send(self._run(test, step))
        self.failures = [format_faults(failure.faults) for failure in self.search.failures]
        self.failing_sets = [{fault.call.edge.upstream for fault in one.faults} for one in self.search.failures]
        self.verdicts = {trial.verdict for trial in self.search.trials}
        gaps = list(gaps_of(self.search, Unexplored()))
        self.doubts = {gap.title: gap.items for gap in gaps if gap.is_doubt}
        self.text = summary.summary(self.search, gaps)

    def _run(self, test, step):
        self.runs += 1
        recording = Recording(step.faults)

        def call(upstream, request="GET /", caller="app", status=Status.SUCCEEDED, has_body=False):
            method, _, path = request.encode().partition(b" ")
            recorded = RecordedCall(Edge(caller, upstream), operation_of(method, path) if path else statement(method))
            recording.add(recorded)
            recorded.has_body = has_body
            if recorded.effect and (has_body or recorded.kind is not Kind.CUT_REPLY):
                recorded.affect()
            recorded.reply(status, status.name)
            return recorded.kind

        call.step = step
        error = None
        try:
            test(call)
        except AssertionError as failure:
            error = failure
        return Outcome(recording.calls, recording.hits, not recording.unreached, error)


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
    assert roles["bookmarks"] == "the test passed; app then called telemetry, trending"
    assert roles["trending"] == "needed after a fault of app -> bookmarks"
    assert roles["telemetry"] == "the test passed"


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
    first, error, _, *calls, replay = summary.failures(done.search).splitlines()
    assert first == "1 of 3 runs failed: app -> db, COMMIT #1: lost reply"
    assert error.startswith("    test_search.py:")
    assert calls == ["      app -> db, COMMIT #1  injected: lost reply", "      app -> db, COMMIT #2  SUCCEEDED"]
    assert replay == '    Replay: mesh.explore(only="app -> db, COMMIT #1: lost reply")'


def test_a_failure_counts_even_if_it_does_not_repeat():
    runs = itertools.count()

    def test(call):
        call("db")
        assert next(runs) != BASELINE_RUNS

    (failure,) = Exploration(test).search.failures
    assert summary.title(failure) == "app -> db, GET / #1: reset (not each time)"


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
    assert ("reset (the application did not recover)" in summary.failures(done.search)) == (len(verdicts) == 1)
    assert ("a later one passed:" in done.text) == (len(verdicts) == 3)


def test_an_app_that_never_reconnects_has_not_recovered_even_if_the_test_accepts_errors():
    is_broken = False

    def test(call):
        nonlocal is_broken
        is_broken = is_broken or bool(call("db"))

    message = summary.failures(Exploration(test).search)
    assert "reset (the application did not recover)\n    AssertionError: this call no longer succeeds" in message


@pytest.mark.parametrize("afterwards", [Status.FAILED, Status.REJECTED, None])
def test_each_call_of_the_baseline_must_succeed_again(afterwards):
    status = Status.SUCCEEDED

    def test(call):
        nonlocal status
        if call("db", "GET /first"):
            status = afterwards
        if status:
            call("db", "GET /second", status=status)

    done = Exploration(test)
    assert done.verdicts == {Verdict.NO_RECOVERY}
    assert "no longer succeeds in clean runs: app -> db, GET /second" in summary.failures(done.search)
    assert "last clean run:\n      app -> db, GET /first #1" in summary.failures(done.search)


@pytest.mark.parametrize("asserts", [True, False])
def test_an_app_whose_pool_keeps_one_broken_connection_has_not_recovered(asserts):
    runs = itertools.count()
    broken = set()

    def test(call):
        connection = next(runs) % 3
        status = Status.FAILED if connection in broken else Status.SUCCEEDED
        if call("db", status=status) is Kind.RESET:
            broken.add(connection)
        assert status is Status.SUCCEEDED or call.step.faults or not asserts

    (failure,) = Exploration(test).search.failures
    assert failure.verdict is Verdict.NO_RECOVERY


def test_a_call_that_works_only_in_the_first_run_ends_the_search():
    runs = itertools.count()
    done = Exploration(lambda call: call("db", status=Status.FAILED if next(runs) else Status.SUCCEEDED))
    assert done.search.has_broken_baseline


def test_a_wrong_result_in_the_next_clean_run_is_a_doubt():
    was_lost = False

    def test(call):
        nonlocal was_lost
        is_wrong = was_lost
        was_lost = call("db") is Kind.LOST_REPLY
        assert not is_wrong

    assert list(Exploration(test).doubts.values()) == [["app -> db, GET / #1: lost reply"]]


def denied_database(call):
    call("cache")
    call("db", status=Status.FAILED)


def test_a_call_that_always_fails_ends_the_search():
    done = Exploration(denied_database)
    assert done.search.has_broken_baseline
    assert list(map(str, done.search.baseline.unanswered)) == ["app -> db, GET / #1"]
    assert done.runs == BASELINE_RUNS


@pytest.mark.parametrize(
    ("options", "doubts"), [({"is_degraded": True}, 1), ({"ignored": [Selection.parse("app -> db, GET")]}, 0)]
)
def test_a_call_may_fail_if_the_test_says_so(options, doubts):
    done = Exploration(denied_database, depth=2, **options)
    assert done.text.startswith("3 of 3 runs passed")
    assert len(done.doubts) == doubts


def test_an_upstream_that_rejects_every_call_is_a_doubt():
    done = Exploration(lambda call: call("api", status=Status.REJECTED))
    assert done.doubts == {"No call succeeded in the clean runs": ["app -> api: REJECTED"]}


def test_a_call_of_only_the_first_run_is_named():
    runs = itertools.count()
    done = Exploration(
        lambda call: [next(runs) or call("api", "GET /settings"), call("api", f"GET /a/x{next(runs)}x")]
    )
    assert list(done.doubts.values()) == [["app -> api, GET /settings"]]


def test_a_call_of_every_other_run_is_explored():
    runs = itertools.count()

    def test(call):
        if next(runs) % 2:
            assert not call("telemetry")

    assert Exploration(test).failing_sets == [{"telemetry"}]


def test_a_slow_background_job_is_waited_for():
    runs = itertools.count()

    def test(call):
        if next(runs) < BASELINE_RUNS or call.step.wait_s > 1 or call.step.pause_s >= 1:
            call("queue")

    assert Exploration(test).verdicts == {Verdict.PASSED}


def test_a_call_that_never_returns_is_not_counted_as_passed():
    runs = itertools.count()
    done = Exploration(lambda call: next(runs) < BASELINE_RUNS and call("api"))
    assert done.text.startswith("0 of 1 runs passed")
    assert not done.search.has_injected
    assert done.search.must_happen(done.search.unreached[0])


@pytest.mark.parametrize(
    ("request_of", "name"),
    [
        ("GET /items/{item}", "GET /items/2"),
        ("GET /items?id={item}", "GET /items?id=2"),
        ("GET /items/{item}?nonce={run}", "GET /items/2"),
    ],
)
def test_concurrent_calls_are_told_apart_by_their_values(request_of, name):
    runs = itertools.count()

    def test(call):
        run = next(runs)
        for item in random.Random(run).sample(range(3), 3):
            assert not call("api", request_of.format(item=item, run=run)) or item != 2

    done = Exploration(test)
    assert done.failures == [f"app -> api, {name} #1: reset"]
    assert done.verdicts == {Verdict.PASSED, Verdict.FAILED}


@pytest.mark.parametrize(("path", "name"), [("/users/{}/cart", "/users/*/cart"), ("/users/x{}x/cart", "/users/**")])
def test_values_that_vary_are_left_out(path, name):
    runs = itertools.count()

    def test(call):
        call("api", "GET /users")
        assert not call("api", "GET " + path.format(next(runs)))

    assert Exploration(test).failures == [f"app -> api, GET {name} #1: reset"]


def test_a_value_that_changes_only_later_is_left_out_too():
    runs = itertools.count()

    def test(call):
        second = next(runs) // BASELINE_RUNS
        call("api", f"GET /at/{second}0")
        assert not call("api", f"GET /at/{second}1")

    assert Exploration(test).failures == ["app -> api, GET /at/* #2: reset"]


@pytest.mark.parametrize(
    ("operation", "names"),
    [
        (
            statement(b"/* id 1 */ select a1 FROM t\n WHERE b IN (1, 2) AND c = 'it''s; #3';", [b"\0\0\0\7"]),
            ("select a1 FROM t WHERE b IN (?) AND c = ?", "select", "7]"),
        ),
        (statement(b"INSERT INTO t VALUES ($1, $2), ($3, $4)"), ("INSERT INTO t VALUES (?)", "insert", "(?)")),
        (command("HGET", [b"user:42:cart", b"total"]), ("HGET user:*:cart", "hget", "user:42:cart [total]")),
        (command("GET", [b"a; b #1\x1b\xff"]), ("GET a b %231?\ufffd", "get", "\ufffd")),
        (operation_of(b"GET", b"/a?key=" + b"s" * 20), ("GET /a", "get /**", "/a?key=~")),
    ],
)
def test_a_call_is_named_by_its_statement_key_or_path(operation, names):
    usual, coarsest, part_of_finest = names
    assert (operation.name, operation.names[-1]) == (usual, coarsest.upper())
    assert part_of_finest in operation.names[0]
    for name in operation.names:
        (fault,) = parse_faults(f"a -> b, {name} #2: reset")
        assert (fault.call.operation, fault.call.number) == (name, 2)


def test_long_statements_keep_different_names():
    names = {statement(b"SELECT " + b"column, " * 50 + b"id FROM " + table).name for table in (b"a", b"b")}
    assert [len(name) <= 80 for name in names] == [True, True]


def test_a_first_word_counts_all_statements_that_have_it():
    recording = Recording(parse_faults("app -> db, SELECT #2: reset"))
    for sql in (b"SELECT a FROM b", b"BEGIN", b"select c from d"):
        recording.add(RecordedCall(Edge("app", "db"), statement(sql)))
    assert [call.kind for call in recording.calls] == [None, None, Kind.RESET]


def test_only_an_outage_finds_a_write_that_is_confirmed_after_three_failures():
    def test(call):
        if not call("db", "SELECT"):
            assert not all(call("db", "INSERT") for _ in range(3))

    assert Exploration(test, depth=2).failures == []
    assert Exploration(test, faults=["all"]).failures == ["app -> db, INSERT #1: down"]


def test_a_chosen_error_is_tried_only_where_it_can_occur():
    done = Exploration(lambda call: call("api"), faults=["all", "Error 418", "error 40p01"])
    effects = [str(trial.faults[0].effect) for trial in done.search.trials]
    assert effects == ["reset", "error", "lost reply", "down", "error 404", "error 429", "error 418"]
    assert done.doubts == {"No call can have this fault": ["error 40P01"]}


def test_a_reply_that_cannot_be_cut_after_all_still_gets_the_other_faults():
    runs = itertools.count()

    def test(call):
        assert call("api", has_body=next(runs) < BASELINE_RUNS) is not Kind.ERROR

    done = Exploration(test, faults=["cut reply", "error 429"])
    assert [trial.verdict for trial in done.search.trials] == [Verdict.UNREACHED, Verdict.FAILED]


def test_only_a_call_that_is_sent_again_is_called_repeated():
    def test(call):
        if call("db", "INSERT"):
            call("db", "ROLLBACK")
        if call("api"):
            call("api")

    roles = list(summary.dependencies(Exploration(test).search).values())
    assert roles == ["the test passed", "the test passed; the failed call was repeated in 3 of 3 runs"]


def test_the_budget_ends_the_search_and_the_rest_is_listed():
    done = Exploration(lambda call: [call(name) for name in "abcd"], budget_s=BASELINE_RUNS + 4)
    assert done.text.startswith("2 of 2 runs passed, and more remain")
    (remaining,) = done.doubts.values()
    assert (len(remaining), remaining[0]) == (10, "app -> a, GET / #1: lost reply")


def test_the_page_marks_what_broke_the_test_and_keeps_names_as_text():
    def test(call):
        call("cache")
        assert not call("db", "a<script>"), "<script>"

    search = Exploration(test).search
    search.failures[0].outcome = replace(search.failures[0].outcome, logs="<script>")
    html = page("test_it[<script>]", search, [Edge("app", "bank")], [])
    assert "<title>test_it[" in html
    assert "<details><summary>Logs" in html
    assert "<script" not in html
    assert [html.count(f'<path class="{name}"') for name in ("bad", "good", "dim")] == [1, 1, 1]


def test_faults_are_parsed_as_they_are_printed():
    text = "web -> api, GET /a:b,c #2: lost reply; api -> db, pkg.Db/Put #1: error NOT_FOUND; api -> db: down"
    assert format_faults(parse_faults(text)) == text
    assert parse_faults("a->b,COMMIT: Reset") == parse_faults("a -> b, COMMIT #1: reset")


@pytest.mark.parametrize("text", ["", "web -> api: reset", "web -> api, GET / #1: crash", "a -> b, GET /: error 200"])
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
