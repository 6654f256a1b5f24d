"""Calls that a gateway rejects are counted against the requested service."""

from proxy.telemetry.refusals import LocalRejections
from raftstate.model.proxy.sidecar import SidecarSelf, SidecarUpstream
from tests.support.gateways.ingress import listener_upstream, to_all

ME = SidecarSelf("edge-proxy", "edge", "edge-1", "n1", "dc1", "example.consul", "127.0.0.1", 1, "127.0.0.1", 0)


def destinations(upstream: SidecarUpstream, routed_to: str) -> list[str]:
    """Return the services under which a rejected call is counted."""
    rejections = LocalRejections()
    rejections.add(ME, upstream, routed_to, "shop is in the text", 1.0)
    return [one.destination for one in rejections.report()]


def test_a_rejected_call_counts_for_the_service_of_its_route() -> None:
    routes = {("http-route", "a"): to_all("shop", "/shop"), ("http-route", "b"): to_all("api")}
    several, one = listener_upstream(1, routes, {}), listener_upstream(1, {("http-route", "a"): to_all("shop")}, {})
    assert destinations(several, "api") == ["api"]
    assert destinations(several, "") == []
    assert destinations(one, "") == ["shop"]
