"""PHP reads ``X.User`` as ``X-User``, so a dot in a header name must not hide the header from any rule."""

import pytest

from raftstate.model.proxy.sidecar import CallerTrust, TrustedGateway
from raftstate.model.rows.intention import HeaderMatch, HTTPMatch, Intention, Permission
from raftstate.model.rows.jwt import ClaimHeader, JwtForwarding
from tests.support.trust.jwt import provider
from tests.unit.proxy.filters.stage import INGRESS, every_role_and_version, stage

at_a_gateway = pytest.mark.parametrize("case", [(INGRESS, "http", "http"), (INGRESS, "http2", "http2")])


@every_role_and_version
async def test_a_dot_hides_no_header_from_a_permission(case) -> None:
    denied = (HTTPMatch(methods=("DELETE",)), HTTPMatch(header=(HeaderMatch("x-role", exact="admin"),)))
    permissions = (*(Permission("deny", one) for one in denied), Permission("allow", HTTPMatch(path_prefix="/")))
    async with stage(case) as s:
        await s.intentions(Intention(s.caller.service, "api", permissions=permissions))
        for header in ({"x.http-method.override": "DELETE"}, {"x.role": "admin"}):
            assert (await s.request(**header)).status == 403


@every_role_and_version
async def test_a_dot_forges_no_identity(case) -> None:
    async with stage(case) as s:
        await s.request(**{"x.forwarded.client-cert": "forged", "content.length": "7", "app.version": "1"})
        assert [name for name in s.server.seen[0].headers if "." in name] == ["app.version"]


@at_a_gateway
@pytest.mark.parametrize("trusted", [[], ["127.0.0.0/8"]])
async def test_a_dot_forges_no_forwarding_header(case, trusted) -> None:
    async with stage(case) as s:
        await s.rules({"Services": [{"Name": "api"}]}, TrustedProxies=trusted)
        await s.request(**dict.fromkeys(("x.real.ip", "x-forwarded.user", "remote.user"), "forged"))
        assert "forged" not in s.server.seen[0].headers.values()


@at_a_gateway
async def test_only_a_gateway_that_sets_a_claim_header_may_send_it_with_a_dot(case) -> None:
    claims = JwtForwarding(claim_headers=(ClaimHeader("X.User", ("sub",)), ClaimHeader("X-Team", ("team",))))
    trust = CallerTrust(gateways=(TrustedGateway("edge", ("x.user",)),))
    async with stage(case) as s:
        await s.callee.push(jwt_providers=(provider(forwarding=claims),), trust=trust)
        await s.request(**{"x.user": "ann", "x.team": "forged"})
        assert [name for name in s.server.seen[0].headers if "." in name] == ["x.user"]
