"""The mesh's traffic from the reports of its agents."""

import pytest

from node.backend.protocol.reports import AgentTraffic, PairTraffic, SidecarState, read_report
from node.errors import BadRequest
from node.observability.traffic.merge import seen_of, time_text, traffic_of
from raftstate.model.proxy.traffic import Refusal
from raftstate.model.values.latency import quantile_ms
from raftstate.model.wire import to_msgpack


def test_pairs_of_several_hosts_are_added_up() -> None:
    slow, fast = tuple([0] * 9 + [10] + [0] * 5), tuple([90] + [0] * 14)
    denied = Refusal("denied", "", "No intention.")
    one = AgentTraffic(
        (PairTraffic("web", "api", "http", 10, 1, 0, 1, 2.0, 0.5, 0.0, slow, 100.0),),
        (SidecarState("api", "api-1", True, "2026-01-01T00:00:00Z"),),
    )
    other = AgentTraffic(
        (
            PairTraffic("web", "api", "http", 90, 0, 3, 2, 4.0, 0.0, 1.0, fast, 50.0, 60.0, denied),
            PairTraffic("cart", "api", "tcp", 1),
        )
    )
    found = traffic_of([("host-b", one), ("host-a", other)], ["host-c"])
    assert [(pair["Source"], pair["Calls"]) for pair in found["Pairs"]] == [("cart", 1), ("web", 100)]
    web = found["Pairs"][1]
    assert (web["CallsPerSecond"], web["ErrorsPerSecond"], web["Active"], web["Refusals"]) == (6.0, 0.5, 3, 3)
    assert web["P50Ms"] < 0.5
    assert 250 <= web["P99Ms"] <= 500
    assert web["LastCall"] == "1970-01-01T00:01:40.000Z"
    assert web["RefusedBy"] == {"Reason": "denied", "IntentionID": "", "Text": "No intention."}
    assert found["Sidecars"][0]["Node"] == "host-b"
    assert found["Silent"] == ["host-c"]


def test_past_failures_have_no_rate() -> None:
    for last_call, rates in ((101.0, (0.5, 1.0)), (110.0, (0.0, 0.0))):
        row = PairTraffic("web", "api", "http", 10, 1, 3, 1, 2.0, 0.5, 1.0, (), last_call, 100.0, last_error=100.0)
        (pair,) = traffic_of([("host-a", AgentTraffic((row,)))], ())["Pairs"]
        assert (pair["ErrorsPerSecond"], pair["RefusalsPerSecond"]) == rates


def test_services_with_a_sidecar_that_counts_no_calls_are_named() -> None:
    def state(service: str, *, counts: bool) -> SidecarState:
        return SidecarState(service, f"{service}-1", True, counts_admitted=counts)

    one, other = (state("api", counts=True), state("db", counts=True)), (state("api", counts=False),)
    found = seen_of([("a", AgentTraffic(sidecars=one)), ("b", AgentTraffic(sidecars=other))], ())
    assert found["Uncounted"] == ["api"]


def test_calls_to_other_clusters_are_not_input_for_local_intentions() -> None:
    pairs = tuple(PairTraffic("web", name, "tcp", 1) for name in ("api", "api@dc2", "api@eu.peer", "me@home"))
    found = seen_of([("a", AgentTraffic(pairs, (SidecarState("me@home", "1", True),)))], ())
    assert [pair["Destination"] for pair in found["Pairs"]] == ["api", "me@home"]


def test_a_quantile_lies_within_its_bucket() -> None:
    assert quantile_ms([], 0.5) == 0.0
    assert quantile_ms([0] * 15, 0.5) == 0.0
    assert quantile_ms([10] + [0] * 14, 0.5) == 0.25
    assert quantile_ms([0] * 14 + [4], 0.99) == 10_000, "above the last bound"


def test_a_missing_time_is_an_empty_string() -> None:
    assert time_text(0.0) == ""


@pytest.mark.parametrize("data", [None, "text", b"\xff", to_msgpack([1])])
def test_a_malformed_report_is_refused(data: object) -> None:
    with pytest.raises(BadRequest):
        read_report(data)


def test_a_report_round_trips() -> None:
    report = AgentTraffic((PairTraffic("a", "b"),), (SidecarState("b", "b-1", False, "", "stopped"),))
    assert read_report(to_msgpack(report)) == report
