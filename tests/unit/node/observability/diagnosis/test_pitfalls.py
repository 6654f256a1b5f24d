"""Configuration under which some calls will fail is named before any does, and the mesh stays healthy."""

from typing import Any

import msgspec
import pytest

from node.observability.diagnosis.findings import WARNING
from node.observability.diagnosis.rules.configuration import untrusted_forwarders
from raftstate.model.proxy.observations import Dependencies, UpstreamState
from raftstate.model.rows.intention import Intention
from tests.support.diagnosis.evidence import diagnose
from tests.support.diagnosis.report import report
from tests.ui import meshes

HTTP = {("proxy-defaults", "global"): {"Config": {"protocol": "http"}}}
TO_ADMIN = {"Match": {"HTTP": {"PathPrefix": "/admin"}}, "Destination": {"Service": "admin"}}
CHAINS = {
    "service-router": {"Routes": [TO_ADMIN]},
    "service-splitter": {"Splits": [{"Weight": 90}, {"Weight": 10, "Service": "admin"}]},
    "service-resolver": {"Failover": {"*": {"Service": "admin"}}},
}
SERVICES = frozenset(("edge", "shop", "admin", "admin-sidecar-proxy"))


def warnings(entries: Any, *intentions: Intention) -> list[Any]:
    allowed = Intention("edge", "shop", action="allow")
    found = report(HTTP | entries, services=SERVICES, default_allow=False, intentions=[allowed, *intentions])
    return [problem for problem in found.problems if problem.cause == "denied"]


@pytest.mark.parametrize("kind", CHAINS)
def test_a_service_that_a_gateway_reaches_but_may_not_call_is_a_warning(kind: str) -> None:
    (one,) = warnings({(kind, "shop"): CHAINS[kind]}, Intention("*", "*", action="deny"))
    assert (one.level, one.object, one.service) == (WARNING, "http-route/r", "admin")
    assert f"routes to shop, whose {kind} selects admin: calls from edge to admin are denied" in one.text
    assert one.remedy.endswith("lictor intentions create edge admin")


@pytest.mark.parametrize("action", ["allow", "deny"])
def test_an_intention_for_exactly_that_gateway_ends_the_warning(action: str) -> None:
    router = {("service-router", "shop"): CHAINS["service-router"]}
    assert warnings(router, Intention("edge", "admin", action=action)) == []


def test_a_split_without_traffic_is_no_warning() -> None:
    splits = [{"Weight": 100}, {"Weight": 0, "Service": "admin"}]
    assert warnings({("service-splitter", "shop"): {"Splits": splits}}) == []


@pytest.mark.parametrize(
    ("protocol", "others", "default_allow", "is_named"),
    [
        ("grpc", [], True, True),
        ("http2", [], True, True),
        ("http", [], True, False),
        ("tcp", [], True, False),
        ("grpc", [], False, False),
        ("grpc", [{"Port": 82, "Protocol": "grpc", "Services": [{"Name": "*"}]}], True, False),
    ],
)
def test_a_service_that_a_wildcard_leaves_out(
    protocol: str, others: list, default_allow: bool, is_named: bool
) -> None:
    listeners = [{"Port": 81, "Protocol": "http", "Services": [{"Name": "*"}]}, *others]
    entries = {
        ("ingress-gateway", "all"): {"Listeners": listeners},
        ("service-defaults", "admin"): {"Protocol": protocol},
    }
    notes = report(HTTP | entries, services=SERVICES, default_allow=default_allow).notes
    assert any(f"requests for admin ({protocol}) get a 404" in note for note in notes) == is_named


@pytest.mark.parametrize(
    ("per", "trusted", "upstream", "is_named"),
    [
        ("Client", [], "shop", True),
        ("client", [], None, True),
        ("client", ["Front"], "shop", False),
        ("client", [], "other", False),
        ("caller", [], "shop", False),
    ],
)
def test_a_caller_that_counts_as_one_client(per: str, trusted: list, upstream: str | None, is_named: bool) -> None:
    entries = {
        ("request-limits", "shop"): {"Limits": [{"Per": per, "RequestsPerSecond": 1}]},
        ("service-defaults", "shop"): {"Protocol": "http", "TrustForwardedFor": trusted},
    }
    dependencies = msgspec.to_builtins(Dependencies((UpstreamState(upstream, upstream),))) if upstream else None
    proxies = [
        meshes.sidecar("front") | {"Dependencies": dependencies},
        meshes.sidecar("edge") | {"Kind": "api-gateway"},
        meshes.sidecar("shop"),
    ]
    evidence = diagnose(meshes.traffic([], proxies), entries=entries, default_allow=True).evidence
    found = [one.text for one in untrusted_forwarders(evidence)]
    assert ["requests from front as one client" in text for text in found] == [True] * is_named
