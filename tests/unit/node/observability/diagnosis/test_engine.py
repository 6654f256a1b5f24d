"""The catalog is consistent, a new rule needs nothing but its code, and severity follows impact."""

import ast
import importlib
from collections.abc import Iterator
from pathlib import Path
from string import Formatter
from typing import Any

import pytest

from node.backend.protocol.enforcement_rpcs import ProxyProblem, Reason
from node.observability.diagnosis import rules
from node.observability.diagnosis.catalog import UPSTREAM, calls
from node.observability.diagnosis.engine import trace
from node.observability.diagnosis.evidence import Decision, Evidence, Servers
from node.observability.diagnosis.findings import DEGRADED, REFUSED, STOPPED, WARNING, Code, Finding, Subject
from node.observability.diagnosis.reference import all_codes
from raftstate.model.rows.catalog import CRITICAL, SERF_HEALTH, Check
from raftstate.model.rows.intention import Intention
from tests.support.diagnosis.evidence import diagnose
from tests.support.diagnosis.findings import app, sidecar, unavailable
from tests.ui import meshes


def test_codes_are_unique() -> None:
    ids = [code.id for code in all_codes()]
    assert len(ids) == len(set(ids)) > 100


def test_a_rule_passes_every_argument_that_its_code_needs() -> None:
    """This covers the calls that name their code, and all of their arguments."""
    checked = 0
    for path in Path(rules.__file__).parents[1].rglob("*.py"):
        module = importlib.import_module(
            ".".join(path.with_suffix("").parts[path.parts.index("diagnosis", -3) - 2 :])
        )
        for call in (node for node in ast.walk(ast.parse(path.read_text())) if isinstance(node, ast.Call)):
            match call.func:
                case ast.Attribute(value=ast.Name(id=owner), attr=name) if all(item.arg for item in call.keywords):
                    if isinstance(code := getattr(vars(module).get(owner), name, None), Code):
                        templates = (code.text, code.usual_remedy, code.next_step)
                        needed = {field for text in templates for _, field, _, _ in Formatter().parse(text) if field}
                        assert needed <= {"callers", *(item.arg for item in call.keywords)}, (path.name, name)
                        checked += 1
    assert checked > 40


def test_a_new_rule_takes_one_function_and_one_code(monkeypatch: pytest.MonkeyPatch) -> None:
    known = list(rules.RULES)
    code = Code("too-busy", "errors", WARNING, "{source} makes {count:.0f} calls a second", "lictor tap {service!q}")

    def busy_callers(evidence: Evidence) -> Iterator[Finding]:
        for pair in evidence.traffic.pairs:
            if pair.calls_per_second > 1000:
                yield code(source=pair.source, service=pair.destination, count=pair.calls_per_second)

    monkeypatch.setattr("node.observability.diagnosis.engine.RULES", known)
    monkeypatch.setattr(rules, "RULES", known)
    rules.rule(busy_callers)
    diagnosis = diagnose(meshes.traffic([meshes.pair("web", "my api", 2000.0)]))
    (problem,) = diagnosis.problems
    assert (problem.code, problem.severity, diagnosis.is_healthy) == ("too-busy", "warning", True)
    assert (problem.text, problem.remedy) == ("web makes 2000 calls a second", "lictor tap 'my api'")


def test_findings_that_explain_each_other_leave_the_earliest() -> None:
    code = Code("loop", "errors", STOPPED, "{service}", explained_by=[(UPSTREAM, None)])
    ring = [code(rate=1.0, source=a, service=b, upstreams=(c,)) for a, b, c in ("abc", "bca", "cab")]
    assert {cause.root for cause in trace(ring).values()} == {ring[0]}
    assert ring[0].subject == Subject("b", "a", upstreams=("c",))


ONE_OF_TWO = [app("api"), sidecar("api"), app("api", "n2", output="refused"), sidecar("api", "n2")]


def test_an_instance_that_is_down_is_a_problem_only_if_calls_fail() -> None:
    served = diagnose(meshes.traffic([meshes.pair("web", "api", 9.0)]), ONE_OF_TWO)
    assert ([problem.level for problem in served.problems], served.is_healthy) == ([WARNING], True)
    failing = diagnose(meshes.traffic([unavailable("web", "api", 9.0)]), ONE_OF_TWO)
    assert [(problem.code, problem.level) for problem in failing.problems] == [("check-failing", STOPPED)]


@pytest.mark.parametrize(
    ("is_starting", "rate", "is_healthy"), [(True, 0, True), (True, 5, False), (False, 0, False)]
)
def test_a_service_that_starts_is_a_warning_until_it_is_called(
    is_starting: bool, rate: int, is_healthy: bool
) -> None:
    traffic = meshes.traffic(
        [unavailable("web", "api", rate)], [meshes.sidecar("api", "n1") | {"Starting": is_starting}]
    )
    diagnosis = diagnose(traffic, [app("api", output="refused"), sidecar("api")])
    assert (diagnosis.is_healthy, "are starting" in diagnosis.problems[0].text) == (is_healthy, is_starting)


@pytest.mark.parametrize(("count", "down_s", "level"), [(3, 10, WARNING), (3, 90, DEGRADED), (5, 90, WARNING)])
def test_a_server_is_a_problem_if_it_stays_down_and_no_other_may_fail(count: int, down_s: float, level: int) -> None:
    servers = Servers(frozenset(f"s{number}" for number in range(count)), silent_s={"s0": down_s})
    assert [problem.level for problem in diagnose(servers=servers).problems] == [level]


@pytest.mark.parametrize(
    ("servers", "codes"),
    [
        (Servers(frozenset("a")), []),
        (Servers(frozenset("ab")), ["two-servers"]),
        (Servers(frozenset("abc")), []),
        (Servers(frozenset("abc"), non_voters=frozenset("c")), ["server-not-voting"]),
        (Servers(frozenset("ab"), non_voters=frozenset("b")), ["server-not-voting"]),
    ],
)
def test_two_servers_are_a_note(servers: Servers, codes: list[str]) -> None:
    diagnosis = diagnose(servers=servers, is_complete=True)
    assert ([item.code for item in diagnosis.problems_and_notes], diagnosis.is_healthy) == (codes, True)
    assert "two-servers" not in [item.code for item in diagnosis.problems], "status -strict would always fail"
    assert not diagnose(servers=servers).notes, "one may be hidden"


@pytest.mark.parametrize(
    ("rate", "decision", "code", "level"),
    [
        (5.0, Decision.DENIED, calls.CALLS_DENIED, REFUSED),
        (5.0, Decision.PER_REQUEST, calls.CALLS_DENIED, REFUSED),
        (5.0, Decision.DENIED_EXACTLY, calls.CALLS_DENIED_BY_RULE, WARNING),
        (5.0, Decision.PER_REQUEST_WITH_DENY, calls.REQUESTS_DENIED, WARNING),
        (0.0, Decision.DENIED, calls.CALLS_WERE_DENIED, WARNING),
    ],
)
def test_a_denial_is_a_problem_only_while_no_rule_asks_for_it(
    rate: float, decision: Decision, code: Code, level: int
) -> None:
    traffic = meshes.traffic([meshes.refused("web", "api", rate)])
    (problem,) = diagnose(traffic, decisions={("web", "api"): decision}).problems
    assert (problem.code, problem.level) == (code.id, level)


@pytest.mark.parametrize("rate", [None, 0.0, 5.0])
@pytest.mark.parametrize("doubt", ["", "lags", "silent", "failed"])
def test_calls_are_called_denied_only_if_their_destination_has_confirmed_it(doubt: str, rate: float | None) -> None:
    web = meshes.sidecar("web", "n1") | {"Dependencies": {"Upstreams": [{"Name": "db", "Service": "db"}]}}
    pairs = [] if rate is None else [meshes.refused("web", "db", rate)]
    traffic = meshes.traffic(pairs, [web, meshes.sidecar("db", "n2")]) | {"Silent": ["n2"] * (doubt == "silent")}
    diagnosis = diagnose(
        traffic,
        is_complete=True,
        services=frozenset(("web", "db")),
        intentions=[Intention("web", "db", action="deny")],
        decisions={("web", "db"): Decision.DENIED_EXACTLY},
        lagging=[ProxyProblem("n2", "db-1-proxy", "db", Reason.UNCONFIRMED)] * (doubt == "lags"),
        checks=[Check("n2", SERF_HEALTH, "serf", CRITICAL)] * (doubt == "failed"),
    )
    texts = [finding.text for finding in diagnosis.findings if finding.cause == "denied"]
    claim = "should be denied (not confirmed on n2)" if doubt else "are denied"
    assert texts
    assert all(claim in text for text in texts), texts


def test_a_deliberate_denial_is_a_problem_once_other_calls_fail_because_of_it() -> None:
    api = meshes.sidecar("api") | {"Dependencies": {"Upstreams": [{"Name": "db", "Service": "db"}]}}
    known: dict[str, Any] = {
        "is_complete": True,
        "services": frozenset(("api", "db")),
        "intentions": [Intention("api", "db", action="deny")],
        "decisions": {("api", "db"): Decision.DENIED_EXACTLY},
    }
    denied, proxies = meshes.refused("api", "db", 9.0), [api, meshes.sidecar("db")]
    assert diagnose(meshes.traffic([denied], proxies), **known).is_healthy
    spread = meshes.traffic([denied, meshes.pair("web", "api", 9.0, errors=9.0)], proxies)
    (problem,) = diagnose(spread, **known).problems
    assert (problem.code, problem.level, problem.callers) == ("intention-denies", STOPPED, ("api", "web"))


@pytest.mark.parametrize("has_reported", [True, False])
def test_a_service_is_a_problem_once_its_only_node_is_critical(has_reported: bool) -> None:
    """Lookups fail at once. A service without a port only makes calls, which its sidecar continues to serve."""
    traffic = meshes.traffic([], [meshes.sidecar("api", "n1")] * has_reported)
    rows = [app("api", silent=True), sidecar("api")]
    assert not diagnose(traffic, rows).is_healthy
    assert diagnose(traffic, [*rows, app("api", "n2"), sidecar("api", "n2")]).is_healthy
    assert diagnose(traffic, [app("api", silent=True, port=0), sidecar("api")]).is_healthy == has_reported


@pytest.mark.parametrize(
    ("observations", "level"),
    [
        ({}, WARNING),
        ({"Failures": [{"Reason": "app-down", "Status": 503, "Destination": "api", "Count": 1}]}, STOPPED),
        (None, STOPPED),
    ],
)
def test_refused_connections_are_a_warning_if_the_caller_reports_no_failure(observations: Any, level: int) -> None:
    pair = meshes.pair("web", "api", 10.0, errors=5.0) | {"FailureReason": "connect-failed"}
    proxies = [meshes.sidecar("web") | {"Observations": observations}, *(meshes.sidecar("api", n) for n in "ab")]
    (problem,) = diagnose(meshes.traffic([pair], proxies)).problems
    assert (problem.code, problem.level) == (
        "connections-retried" if level == WARNING else "app-not-listening",
        level,
    )


def test_a_value_that_a_sentence_needs_is_never_blank() -> None:
    code = Code("a", "a", WARNING, "{node}: port {port} fails{effect}: {error}", "{hint}run: kill {pid!q}")
    finding = code(node="a", port="", effect="", error=[], hint="", pid="")
    assert (finding.text, finding.remedy) == ("a: port (unknown) fails: (unknown)", "run: kill PID")
