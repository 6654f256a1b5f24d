"""Requests that an app executes as those of another method."""

import pytest
from msgspec.structs import replace

from proxy.authz import Request, compile_policy
from proxy.limits.rate_limiter import RequestLimiter
from raftstate.model.proxy.normalization import RequestNormalization
from raftstate.model.proxy.plan import Match
from raftstate.model.proxy.request_limits import RequestLimit, RequestLimits
from raftstate.model.rows.intention import HTTPMatch, Intention, Permission, with_jwt
from raftstate.model.rows.jwt import JwtRequirement, ProviderRef
from raftstate.model.values.identity import Identity
from tests.unit.proxy.filters.stage import INGRESS, every_role_and_version, stage

GET_NEEDS_JWT = Permission(
    "allow", HTTPMatch(path_prefix="/admin", methods=("GET",)), JwtRequirement((ProviderRef("okta"),))
)
ALLOW_ALL = Permission("allow", HTTPMatch(path_prefix="/"))
AS_HEAD = {"x-http-method-override": "HEAD"}


def allowed(request: Request, *permissions: Permission) -> bool:
    policy = compile_policy([with_jwt(Intention("web", "api", permissions=permissions), None)], default_allow=False)
    return policy.decide_request(Identity(service="web", instance="web-1"), "api", "", request).allowed


@every_role_and_version
async def test_a_registered_method_in_another_case_is_rejected(case) -> None:
    async with stage(case) as s:
        assert [(await s.request(method=method)).status for method in ("delete", "Get")] == [400, 400]
        assert not s.server.seen


@pytest.mark.parametrize("case", [("sidecar", "http2", "http2")])
async def test_an_unregistered_method_may_have_any_case(case) -> None:
    async with stage(case) as s:
        assert (await s.request(method="frobnicate")).status == 200


@pytest.mark.parametrize("head", [Request.of("HEAD", "/admin"), Request.of("POST", "/admin", AS_HEAD)])
def test_head_needs_the_jwt_of_a_get_permission(head) -> None:
    assert not allowed(head, GET_NEEDS_JWT, ALLOW_ALL)


def test_head_needs_no_jwt_where_get_needs_none_or_an_earlier_permission_names_head() -> None:
    assert allowed(Request.of("HEAD", "/public"), GET_NEEDS_JWT, ALLOW_ALL)
    assert allowed(Request.of("HEAD", "/admin"), Permission("allow", HTTPMatch(methods=("HEAD",))), GET_NEEDS_JWT)


def test_head_counts_against_a_rate_limit_on_get() -> None:
    limit = RequestLimit(1, 1, Match(path_exact="/report", methods=("GET",)))
    limiter = RequestLimiter((RequestLimits("request-limits 'api'", (limit,)),))
    assert limiter.check(Request.of("HEAD", "/report"), "web", 0.0) is None
    for request in (
        Request.of("GET", "/report"),
        Request.of("HEAD", "/report"),
        Request.of("POST", "/report", AS_HEAD),
    ):
        assert limiter.check(request, "web", 0.0) is not None
    assert limiter.check(Request.of("POST", "/report"), "web", 0.0) is None


@pytest.mark.parametrize("case", [(INGRESS, "http", "http"), (INGRESS, "http2", "http2")])
@pytest.mark.parametrize(
    "guard", [{"ClientAddresses": {"Allow": ["192.0.2.0/24"]}}, {"ForwardAuth": {"Service": "api"}}]
)
async def test_head_cannot_evade_the_access_rules_of_get(case, guard) -> None:
    def rule(method: str, prefix: str) -> dict[str, object]:
        return {"Matches": [{"Method": method, "Path": {"Match": "prefix", "Value": prefix}}]} | anything

    anything = {"Services": [{"Name": "api"}]}
    async with stage(case) as s:
        me = replace(s.caller.sidecar.config.self, normalization=RequestNormalization(disabled=True))
        await s.caller.push(self=me)
        await s.rules(rule("GET", "/admin") | {"Filters": guard}, rule("HEAD", "/health"), anything)
        for path in ("/admin", "/health/../admin"):
            assert (await s.request(path, method="POST", **AS_HEAD)).status == 403
        for path in ("/health", "/other"):
            assert (await s.request(path, method="POST", **AS_HEAD)).status == 200
