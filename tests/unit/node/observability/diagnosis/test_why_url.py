"""``lictor why URL`` applies a rule's rewrites and redirects as the gateway does."""

from types import SimpleNamespace as Fake
from typing import Any

import pytest

from node.observability.diagnosis.findings import NOTHING, Reason
from node.observability.diagnosis.ingress import parse_url
from node.observability.diagnosis.inquiry import IngressInquiry, UrlTrace
from raftstate.model.proxy.plan import Backend, GatewayRoute, GatewayRule, Match, Plan, Redirect, Route
from raftstate.model.proxy.route_filters import PathModifier, RouteFilters
from tests.support.diagnosis.evidence import diagnose

REWRITE = RouteFilters(path_rewrite=PathModifier(replace_prefix_match="/v2"))


async def follow(
    backend: Backend, filters: RouteFilters | None = None, path: str = "/api/x?q", **action: Any
) -> tuple[list[str], str, Reason]:
    """Return the request targets that are diagnosed at the service, the filters that are listed, and the result."""
    rule = GatewayRule((Match(path_prefix="/api"),), Route(Match(), "", **action), (backend,), filters=filters)
    plan = Plan("edge", http_routes={"shop": GatewayRoute(("*",), (rule,))})
    targets: list[str] = []

    async def query(*_: object) -> Any:
        return Fake(decode=lambda _: plan)

    class Inquiry(IngressInquiry):
        async def behind(self, _gateway: str, _service: str, request: Any = None, _sent: str = "") -> Any:
            targets.append(request[1])
            path = Fake(verdict=Fake(allowed=False), callees=())
            return Fake(path=path, gates=(), other_failure="", reason=Reason(NOTHING, ""))

    collector: Any = Fake(datacenter="dc1", unfiltered=Fake(query=query))
    diagnosis = diagnose(entries={("api-gateway", "edge"): {"Listeners": [{"Name": "web", "Port": 80}]}})
    listener = diagnosis.evidence.declared.listeners["listener/edge/web"]
    trace = UrlTrace(Inquiry(collector, diagnosis), parse_url(f"http://shop{path}"), "GET", listener)
    reason = await trace.route()
    return targets, next(step.text for step in trace.steps if step.name == "filters"), reason


@pytest.mark.parametrize(
    ("backend", "settings", "target", "filters"),
    [
        (Backend("api"), {}, "/api/x?q", "none"),
        (Backend("api"), {"prefix_rewrite": "/v1"}, "/v1/x?q", "PrefixRewrite"),
        (Backend("api"), {"filters": REWRITE}, "/v2/x?q", "PathRewrite"),
        (Backend("api", filters=REWRITE), {"prefix_rewrite": "/v1"}, "/v2/x?q", "PrefixRewrite, PathRewrite"),
    ],
)
async def test_the_service_is_diagnosed_with_the_rewritten_path(
    backend: Backend, settings: dict[str, Any], target: str, filters: str
) -> None:
    assert (await follow(backend, **settings))[:2] == ([target], filters)


async def test_a_service_is_not_diagnosed_if_its_requests_are_redirected() -> None:
    redirect = Redirect(hostname="other")
    for targets, _, reason in (
        await follow(Backend("api", redirect=redirect)),
        await follow(Backend("api"), redirect=redirect),
    ):
        assert (targets, reason.text) == ([], "the gateway responds with a redirect")


async def test_a_path_that_escapes_the_new_prefix_is_reported() -> None:
    targets, _, reason = await follow(Backend("api"), REWRITE, "/api../x")
    assert (targets, reason.cause) == ([], "route")
