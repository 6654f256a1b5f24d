"""The limits of a rollout's rules, from both sides."""

from typing import Any

import pytest
from msgspec.structs import replace

from node.backend.protocol.canary_rpcs import NewCanary
from node.errors import Refused
from node.observability.traffic.breakdown import NodeCounts, SubsetReports
from node.server.traffic.canary import actions, start
from node.server.traffic.canary.decision import IDLE_SAMPLES, at_step, with_state
from node.server.traffic.canary.entries import resolver_for
from node.server.traffic.canary.sampling import GONE_S, LATE_S, SETTLING_SAMPLES, Sampler
from node.server.traffic.canary.service import Service
from raftstate.model.rows.canary import Canary, Sample
from raftstate.model.rows.catalog import Check, ServiceProxy
from raftstate.model.values.outcomes import Outcomes
from raftstate.state import commands as c
from tests.support.state.log import Log
from tests.support.traffic.canary import HTTP, outcomes
from tests.support.traffic.canary_states import GOOD, IDLE, LONG, NEW, RUNNING, after


def shop(*entries: dict[str, Any], status: str = "passing") -> Service:
    log = Log()
    log.node("n1")
    meta = {"version": "v1", "env": "live"}
    log.service("n1", "v1", "proxy", kind="connect-proxy", port=21000, proxy=ServiceProxy("shop"), meta=meta)
    log.do(c.RegisterCheck(Check("n1", "ready", status=status, service_id="v1")))
    for entry in (HTTP, *entries):
        log.do(c.SetConfigEntry(entry["Kind"], entry.get("Name", "shop"), entry))
    return Service(log.machine.store, "shop")


def resolver(**live: Any) -> dict[str, Any]:
    return {"Kind": "service-resolver", "DefaultSubset": "live", "Subsets": {"live": live, "canary": {}}}


def planned(service: Service, **fields: Any) -> Canary:
    return start.new_rollout(service, NewCanary("version=v2", **fields), "id")


@pytest.mark.parametrize(
    ("accepted", "rejected"),
    [
        ({"steps": (0.01,)}, {"steps": (0.004,)}),
        ({"steps": (1, 99.99)}, {"steps": (1, 1)}),
        ({"steps": tuple(range(1, start.STEPS_MAX))}, {"steps": tuple(range(1, start.STEPS_MAX + 1))}),
        ({"steps": (50, 100)}, {"steps": (100, 101)}),
        ({"every": "1s"}, {"every": "999ms"}),
        ({"every": "168h"}, {"every": "168h1s"}),
        ({"min_calls": 1}, {"min_calls": 0}),
        ({"min_calls": start.MIN_CALLS_MAX}, {"min_calls": start.MIN_CALLS_MAX + 1}),
        ({"sticky": "header:a"}, {"sticky": "query:a"}),
    ],
)
def test_the_limits_of_a_schedule(accepted: dict[str, Any], rejected: dict[str, Any]) -> None:
    assert planned(shop(), **accepted).schedule.steps[-1] == 100
    with pytest.raises(Refused):
        planned(shop(), **rejected)


def test_what_a_split_is_sticky_by() -> None:
    sticky = [planned(shop(), sticky=text).schedule.sticky for text in ("", "Address", "cookie: id")]
    assert sticky == [{}, {"SourceIP": True}, {"Cookie": "id"}]


def test_a_service_behind_a_terminating_gateway_has_no_rollout() -> None:
    service = shop({"Kind": "terminating-gateway", "Name": "egress", "Services": [{"Name": "shop"}]})
    with pytest.raises(Refused, match="terminating gateway") as refusal:
        planned(service)
    assert refusal.value.http_status == 409


@pytest.mark.parametrize(
    ("destination", "is_warned"),
    [
        ({"ServiceSubset": "live"}, True),
        ({"ServiceSubset": "live", "Service": "shop"}, True),
        ({"ServiceSubset": "live", "Service": "cart"}, False),
        ({"ServiceSubset": "canary"}, False),
        ({"Service": "shop"}, False),
    ],
)
def test_only_a_route_to_another_subset_of_the_service_is_a_bypass(destination: Any, is_warned: bool) -> None:
    router = {"Kind": "service-router", "Routes": [{"Destination": destination}]}
    service = shop(HTTP | {"Name": "cart"}, resolver() | {"Name": "cart"}, resolver(), router)
    assert any("bypass" in text for text in start.warnings_for(service, planned(service))) == is_warned


@pytest.mark.parametrize(("key", "value", "is_warned"), [("env", "live", True), ("version", "v1", False)])
def test_a_condition_that_the_canary_need_not_meet_gets_a_warning(key: str, value: str, is_warned: bool) -> None:
    service = shop(resolver(Filter=f"Service.Meta.{key} == {value}"))
    assert any("whatever else" in text for text in start.warnings_for(service, planned(service))) == is_warned


@pytest.mark.parametrize(("only_passing", "healthy"), [(False, [1, 1, 0]), (True, [1, 0, 0])])
def test_an_instance_with_a_warning_counts_unless_proxies_avoid_it(only_passing: bool, healthy: list[int]) -> None:
    services = (
        shop(resolver(OnlyPassing=only_passing), status=status) for status in ("passing", "warning", "critical")
    )
    assert [service.count_healthy("") for service in services] == healthy


def test_the_fallback_follows_only_the_services_own_failover_to_other_datacenters() -> None:
    own = [{"Datacenter": "dc2"}, {"Datacenter": "dc3", "Service": "shop"}]
    others = [{"Datacenter": "dc4", "Service": "cart"}, {"Datacenter": "dc5", "ServiceSubset": "a"}, {"Peer": "eu"}]
    failover = resolver_for(NEW, {"Failover": {"*": {"Targets": own + others}}})["Failover"]
    fallbacks = [target | {"ServiceSubset": "fallback"} for target in ({}, *own)]
    assert failover["stable"]["Targets"] == own + others + fallbacks


@pytest.mark.parametrize(
    ("stable", "canary"),
    [
        (outcomes(9000, 360), outcomes(9000, 500)),
        (outcomes(9000, latency_ms=100), outcomes(9000, latency_ms=130)),
        (outcomes(9000, latency_ms=1), outcomes(9000, latency_ms=4)),
    ],
)
def test_a_regression_must_exceed_both_the_factor_and_the_difference(stable: Outcomes, canary: Outcomes) -> None:
    assert after(RUNNING, 600, Sample(stable, canary)).state == "promoted"


def test_a_step_starts_from_nothing() -> None:
    progress = at_step(after(RUNNING, 10, Sample(GOOD.stable, outcomes(20, 1))), 2, "").progress
    assert (progress.elapsed_s, progress.total, progress.recent, progress.bypassed) == (0, Sample(), (), None)


def test_an_idle_service_is_named_once_the_first_reports_are_due() -> None:
    texts = [after(RUNNING, 2 * samples, IDLE).progress.waits_for for samples in (IDLE_SAMPLES - 1, IDLE_SAMPLES)]
    assert ["has reported any" in text for text in texts] == [False, True]


@pytest.mark.parametrize(
    ("stable", "canary", "is_paused"),
    [
        (outcomes(40, 5), outcomes(20, 1), True),
        (outcomes(40, 4), outcomes(20, 1), False),
        (outcomes(100, 10), outcomes(20, 1), True),
        (outcomes(100, 9), outcomes(20, 1), False),
        (outcomes(100, 10), outcomes(21, 1), False),
    ],
)
def test_from_which_errors_both_versions_are_failing(stable: Outcomes, canary: Outcomes, is_paused: bool) -> None:
    assert (after(LONG, 2, Sample(stable, canary)).paused_by == "outage") == is_paused


@pytest.mark.parametrize(("bypassed", "is_avoided"), [(99, False), (100, True)])
def test_a_canary_is_avoided_once_it_has_missed_five_of_its_calls(bypassed: int, is_avoided: bool) -> None:
    canary = after(after(LONG, 2, Sample(outcomes(9000), outcomes(900, 1))), 2, Sample(outcomes(bypassed)))
    assert ("avoided" in canary.progress.waits_for) == is_avoided


def test_the_usual_latency_needs_enough_calls_and_is_measured_again_after_a_resume() -> None:
    slow = Sample(outcomes(380, latency_ms=500), outcomes(20, latency_ms=500))
    assert after(after(LONG, 2, Sample(outcomes(49))), 60, slow).state == "running"
    paused = after(after(LONG, 2, Sample(outcomes(50))), 60, slow)
    assert paused.paused_by == "outage"
    resumed = after(actions.resume(shop(), paused), 60, slow)
    assert resumed.state == "running"
    slower = Sample(outcomes(380, latency_ms=5000), outcomes(20, latency_ms=5000))
    assert after(resumed, 60, slower).paused_by == "outage"


def test_a_resume_changes_only_a_paused_rollout_and_skips_no_step() -> None:
    running = after(RUNNING, 4, GOOD)
    assert actions.resume(shop(), running) == running
    resumed = actions.resume(shop(), with_state(NEW, "paused", "", "operator"))
    assert (resumed.state, resumed.step, resumed.paused_by) == ("waiting", 0, "")


def test_a_promotion_is_not_aborted_under_a_later_split() -> None:
    service = shop({"Kind": "service-splitter", "Splits": [{"Weight": 100}]})
    with pytest.raises(Refused, match="has been split"):
        actions.abort(service, replace(RUNNING, state="promoted"))
    assert actions.abort(service, RUNNING).state == "rolled-back"


def reports(age_s: float = 1, **subsets: Outcomes) -> SubsetReports:
    return SubsetReports({"caller": NodeCounts(1, age_s, subsets)})


def test_the_fallbacks_calls_count_for_the_stable_version_and_impossible_counts_for_none() -> None:
    sampler = Sampler()
    sampler.take(reports(canary=outcomes(10)))
    sample = sampler.take(reports(stable=outcomes(3), fallback=outcomes(4, 4), canary=outcomes(11, 2)))
    assert sample == Sample(outcomes(7, 4), Outcomes())


def test_lower_counts_are_a_new_baseline_unless_their_report_is_older() -> None:
    sampler = Sampler()
    assert [sampler.take(reports(canary=outcomes(calls))).calls for calls in (50, 10, 12)] == [0, 0, 2]


def test_from_when_a_caller_is_late_and_gone() -> None:
    sampler = Sampler()
    for _ in range(SETTLING_SAMPLES):
        sampler.take(reports())
    ages_s = (LATE_S - 0.1, LATE_S, GONE_S - 0.1, GONE_S)
    assert [sampler.is_complete(reports(age_s, stable=outcomes(1))) for age_s in ages_s] == [True, False, False, True]
