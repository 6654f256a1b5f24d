"""The callers' counts are used only for services that do not report their own."""

from typing import Any

from node.backend.protocol.reports import AgentTraffic, PairTraffic, RouteTraffic, SidecarState
from node.observability.traffic.merge import traffic_of


def pairs(*instances_count: bool) -> list[dict[str, Any]]:
    """Return the pairs if ``web`` has sent 10 requests to ``api``, whose sidecars report 4 calls and 2 rejections."""
    web = SidecarState("web", "web-1", True, outbound=(RouteTraffic("", "api", calls=10, errors=3),))
    api = tuple(
        SidecarState("api", f"api-{n}", True, counts_admitted=counts) for n, counts in enumerate(instances_count)
    )
    inbound = PairTraffic("web", "api", calls=4, errors=1, refusals=2)
    reports = [("a", AgentTraffic(sidecars=(web,))), ("b", AgentTraffic((inbound,), api))]
    return list(traffic_of(reports, ())["Pairs"])


def test_a_destination_that_reports_is_not_counted_twice() -> None:
    (pair,) = pairs(True, True)
    assert (pair["Calls"], pair["Errors"], pair["Refusals"]) == (4, 1, 2)


def test_the_callers_counts_replace_partial_ones_and_rejections_are_kept() -> None:
    (pair,) = pairs(True, False)
    assert (pair["Calls"], pair["Errors"], pair["Refusals"]) == (10, 3, 2)
