"""Per-caller statistics: calls, errors, rejections and their reasons."""

from proxy.admission.callers import Callers, merge_counts
from proxy.authz import Decision, Request, compile_policy
from proxy.http.counters import HttpCounters
from proxy.telemetry.metrics import PairStats
from raftstate.model.proxy.traffic import CallerCounts
from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from raftstate.model.values.identity import Identity

WEB = Identity(service="web")


def decided(*intentions: Intention) -> Decision:
    return compile_policy(intentions, default_allow=False).decide(WEB, "api", "api-1")


def stats(total: int, active: int = 0) -> PairStats:
    made = PairStats()
    made.total, made.active = total, active
    return made


def test_connections_of_a_tcp_app() -> None:
    callers = Callers()
    callers.record_failed_connection("web")
    callers.record_denied_connection("cart", decided(), 50.0)
    web, cart = callers.report("api", "tcp", [("web", stats(3, 1))], {}, 100.0)
    assert (web.source, web.protocol, web.calls, web.errors, web.refusals, web.active) == ("web", "tcp", 3, 1, 0, 1)
    assert (web.last_call, web.latency) == (100.0, ())
    assert (cart.calls, cart.refusals, cart.last_call, cart.last_refusal) == (0, 1, 0.0, 50.0)
    again, _ = callers.report("api", "tcp", [("web", stats(3))], {}, 200.0)
    assert again.last_call == 100.0, "nothing has come since"


def test_requests_of_an_http_app() -> None:
    http = HttpCounters()
    for code, origin in ((200, "app"), (404, "app"), (503, "app"), (0, "cut"), (403, "denied")):
        http.request("GET", code, 0.002, origin)
    http.grpc(b"/pay.Cards/Charge", b"14", "app")
    (web,) = Callers().report("api", "http", [("web", stats(1))], {"web": http}, 100.0)
    assert (web.protocol, web.calls, web.errors, web.refusals) == ("http", 4, 3, 1)
    assert sum(web.latency) == 5


def test_the_reason_names_the_intention_that_refused() -> None:
    callers = Callers()
    policy = compile_policy(
        [Intention("web", "api", id="7", permissions=(Permission("allow", HTTPMatch(path_prefix="/v1")),))], False
    )
    request = Request("DELETE", "/admin?key=secret")
    callers.record_denied_request("web", policy.decide_request(WEB, "api", "api-1", request), request, 1.0)
    http = HttpCounters()
    http.request("DELETE", 403, 0.001, "denied")
    (web,) = callers.report("api", "http", [("web", stats(1))], {"web": http}, 100.0)
    assert web.refused_by.intention_id == "7"
    assert web.refused_by.text == "The intention from web to api has no permission that allows DELETE /admin."

    callers.record_denied_connection("web", decided(Intention("*", "api", id="8", action="deny")), 2.0)
    (web,) = callers.report("api", "http", [("web", stats(1))], {"web": http}, 100.0)
    assert (web.refused_by.intention_id, web.refusals) == ("8", 2)
    assert web.refused_by.text == "The intention from any service to api denies the call."

    callers.record_denied_connection("web", decided(), 3.0)
    (web,) = callers.report("api", "http", [("web", stats(1))], {"web": http}, 100.0)
    assert web.refused_by.intention_id == ""
    assert web.refused_by.text == "No intention covers calls from web to api, and the default is to deny."


def test_counts_of_several_processes_are_added() -> None:
    one = CallerCounts("web", "http", 2, 1, 0, 1, (1, 1), 10.0)
    other = CallerCounts("web", "http", 3, 0, 1, 0, (3, 0), 20.0, 15.0)
    assert merge_counts([[one], [other], [CallerCounts("cart", calls=1)]]) == (
        CallerCounts("web", "http", 5, 1, 1, 1, (4, 1), 20.0, 15.0),
        CallerCounts("cart", calls=1),
    )


def test_the_count_of_calls_continues_when_a_caller_switches_to_http() -> None:
    callers = Callers()
    (before,) = callers.report("api", "tcp", [("web", stats(2))], {}, 100.0)
    http = HttpCounters()
    for _ in range(3):
        http.request("GET", 500, 0.002, "app")
    (after,) = callers.report("api", "http", [("web", stats(3))], {"web": http}, 102.0)
    assert (after.calls - before.calls, after.errors - before.errors) == (3, 3)


def test_a_request_for_a_stopped_app_fails_in_the_report_that_counts_it() -> None:
    callers = Callers()
    http = HttpCounters()
    http.request("GET", 503, 0.002, "app-down")
    (before,) = callers.report("api", "http", [("web", stats(1))], {"web": http}, 100.0)
    callers.record_failed_connection("web", "Connection refused")
    (after,) = callers.report("api", "http", [("web", stats(2))], {"web": http}, 102.0)
    assert [(item.calls, item.errors) for item in (before, after)] == [(1, 1), (2, 2)]
