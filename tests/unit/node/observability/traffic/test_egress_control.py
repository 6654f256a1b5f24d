"""Connections that leave the mesh: their totals, the entries learned from them, and the effects of a change."""

from typing import Any

import pytest

from node.backend.protocol.reports import AgentTraffic, EgressTraffic
from node.observability.diagnosis.findings import REFUSED, WARNING, Problem
from node.observability.traffic.egress import egress_effects, learned_egress
from node.observability.traffic.egress_ledger import EgressLedger
from node.observability.traffic.ledger import KEEP_S
from node.observability.traffic.merge import traffic_of
from proxy.authz import compile_policy
from raftstate.model.proxy.transparent import MESH_ONLY, EgressCounts
from tests.support.diagnosis.evidence import diagnose

CLOSED = {("mesh", "mesh"): {"TransparentProxy": {"MeshDestinationsOnly": True}}}
NOW = 1e9


def rows(*targets: tuple[str, int], **fields: Any) -> Any:
    counts = (EgressCounts(*target, **(fields or {"connections": 1, "last_connection": NOW})) for target in targets)
    report = AgentTraffic(egress=tuple(EgressTraffic("web", item) for item in counts))
    return traffic_of([("n1", report)], ())["Egress"]


def test_totals_outlive_sidecars_and_repeated_reports_count_once() -> None:
    ledger = EgressLedger()
    for since, connections in ((1, 2), (1, 5), (1, 5), (2, 1)):
        ledger.record("s", "web", since, [EgressCounts("a.example", 25, connections, active=1, last_connection=NOW)])
    assert [(row.counts.connections, row.counts.active) for row in ledger.rows(NOW + 2 * KEEP_S, {"s"})] == [(6, 1)]
    assert [(row.counts.connections, row.counts.active) for row in ledger.rows(NOW, ())] == [(6, 0)]
    assert not ledger.rows(NOW + KEEP_S + 1, ())


def test_learning_reuses_services_and_overwrites_none() -> None:
    entries: Any = {
        ("service-defaults", "sites"): {"Destination": {"Addresses": ["*.site.example"], "Port": 443}},
        ("terminating-gateway", "egress"): {"Services": [{"Name": "sites", "SNI": "x"}]},
    }
    observed = rows(
        ("a.b", 25), ("a-b", 25), ("www.site.example", 443), ("db.service.consul", 5432),
        ("n1.node.consul", 22), ("", 0),
    )  # fmt: skip
    learned = learned_egress(observed, entries, {"a-b-25"}, "egress", ports={"db": {5432}})
    assert [pair["Destination"] for pair in learned.pairs] == ["a-b-25-2", "a-b-25-3", "db", "sites"]
    assert learned.entries["terminating-gateway", "egress"]["Services"] == [
        {"Name": "sites", "SNI": "x"}, {"Name": "a-b-25-2"}, {"Name": "a-b-25-3"}, {"Name": "db"},
    ]  # fmt: skip
    assert learned.skipped == ["(other destinations)", "n1.node.consul:22"]
    again = learned_egress(observed, entries | learned.entries, (), "egress")
    assert (again.entries, again.pairs) == ({}, learned.pairs)


@pytest.mark.parametrize(
    ("earlier", "registered", "entries", "reason"),
    [
        ([("db.service.consul", 9090)], {8080}, {}, "called at port 8080, 9090"),
        ([("db.service.dc1.dc.consul", 9090)], {8080}, {}, "called at port 8080, 9090"),
        ([], {9090}, {}, "registered port (9090)"),
        ([], {8080, 9090}, {}, "registered port (8080, 9090)"),
        ([("db.service.consul", 9090)], {8080, 9090}, {}, "registered port (8080, 9090)"),
        ([], {8080}, {("service-resolver", "db"): {"Redirect": {"Service": "other"}}}, "service-resolver"),
        ([], {8080}, {("service-defaults", "db"): {"Destination": {"Addresses": ["a.b"], "Port": 1}}}, "Destination"),
    ],
)
def test_learning_links_no_service_whose_calls_would_arrive_elsewhere(
    earlier: Any, registered: set[int], entries: Any, reason: str
) -> None:
    observed = rows(("db.service.consul", 8080))
    learned = learned_egress(observed, entries, (), "egress", ports={"db": registered}, earlier=rows(*earlier))
    assert (learned.entries, learned.pairs) == ({}, [])
    assert reason in learned.diverted["db"]


def test_the_effects_of_closing_and_of_routing_through_a_gateway() -> None:
    observed = rows(("a.example", 25))
    linked = learned_egress(observed, {}, (), "egress").entries

    def reasons(before: Any, after: Any, *, allow: bool = True, running: str = "egress") -> str:
        effects = egress_effects(observed, before, after, compile_policy((), allow), {running})
        return "; ".join(f"{item.effect}: {item.reason}" for item in effects)

    assert reasons({}, CLOSED).startswith("cut: MeshDestinationsOnly")
    assert reasons({}, CLOSED | linked) == reasons(CLOSED, CLOSED) == reasons(linked, CLOSED | linked) == ""
    assert reasons({}, linked, allow=False).endswith("which the intentions deny")
    assert reasons({}, linked, running="other").endswith("which is not running")
    assert reasons(CLOSED, CLOSED | linked).startswith("allowed: it becomes a call to a-example-25")


def test_a_blocked_connection_is_a_problem_until_it_is_allowed_or_old() -> None:
    traffic = {"Egress": rows(("a.example", 25), blocked=1, last_blocked=NOW, blocked_by=MESH_ONLY)}

    def problems(entries: Any, now: float) -> list[Problem]:
        found = diagnose(traffic, entries=entries, now=now, is_complete=True).problems
        return [problem for problem in found if problem.cause == "egress"]

    (problem,) = problems(CLOSED, NOW)
    assert (problem.level, problems(CLOSED, NOW + 30)[0].level) == (REFUSED, WARNING)
    assert "from web to a.example:25 were blocked" in problem.text
    linked = learned_egress(traffic["Egress"], {}, (), "egress").entries
    for entries, now in (({}, NOW), (CLOSED | linked, NOW), (CLOSED, NOW + 3600)):
        assert not problems(entries, now)


def test_a_token_that_cannot_read_the_external_service_is_predicted() -> None:
    observed = rows(("a.example", 25))
    linked, policy = learned_egress(observed, {}, (), "egress").entries, compile_policy((), True)
    (effect,) = egress_effects(observed, {}, linked, policy, {"egress"}, {"web"})
    assert "service:read on a-example-25" in effect.reason
    learned = learned_egress(observed, {}, (), "egress", {"web"})
    assert (learned.entries, learned.unreadable) == ({}, ["a.example:25"])
