"""How ``lictor status`` describes services in other clusters."""

from cli.commands.observe.overview import status_lines
from node.observability.diagnosis.routing import Routing
from tests.support.diagnosis.evidence import diagnose
from tests.ui import meshes


def test_a_resolver_is_not_named_for_an_upstream_to_a_peer() -> None:
    key = "service-resolver", "db"
    routing = Routing({key: {"Name": "db", "Failover": {"*": {"Targets": [{"Peer": "us"}]}}}}, {})
    assert routing.path("web", ["db"], "db@us.peer") == [key]
    assert routing.path("web", ["db", "db@us.peer"], "db@us.peer") == []


def test_the_remedy_for_an_unknown_peer_covers_replicated_entries() -> None:
    web = meshes.sidecar("web") | {"Dependencies": {"Upstreams": [{"Name": "db", "Service": "db@us.peer"}]}}
    (problem,) = diagnose({"Sidecars": [web]}, is_complete=True).problems
    assert "Peerings are not replicated" in problem.remedy


def test_unverified_calls_are_not_declared_well() -> None:
    status = dict.fromkeys(("Servers", "Agents", "Services", "Sidecars"), 1) | {"Troubles": [], "Healthy": True}
    _, verdict, unverified = (text for text, _ in status_lines(status | {"UnverifiedCalls": ["web to db@dc2"]}))
    assert verdict == "No problem was found."
    assert unverified.startswith("Not verified: the calls from web to db@dc2.")
