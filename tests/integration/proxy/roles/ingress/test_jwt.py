"""JWT verification of ingress clients at a gateway's listener."""

import json

import pytest

from raftstate.model.rows.jwt import ClaimHeader, JwtForwarding
from tests.support.apps.threads import serving_http
from tests.support.gateways.ingress import PARENTS, Mirror, gateway
from tests.support.sidecars.agentless import Mesh
from tests.support.trust.jwt import ISSUER, SIGNER, provider

pytestmark = pytest.mark.external

JWT = {"Providers": [{"Name": "okta", "VerifyClaims": [{"Path": ["role"], "Value": "admin"}]}]}
ADMIN = {
    "Matches": [{"Path": {"Match": "prefix", "Value": "/admin"}}],
    "Filters": {"JWT": JWT},
    "Services": [{"Name": "site"}],
}
ROUTE = {"Parents": PARENTS, "Rules": [ADMIN, {"Services": [{"Name": "site"}]}]}


@pytest.mark.parametrize("version", ["--http1.1", "--http2-prior-knowledge"])
async def test_a_route_requires_a_jwt(version: str) -> None:
    with serving_http(Mirror) as port:
        async with Mesh() as mesh, gateway(mesh) as edge:
            site = await mesh.member("site", "site-1", port=port)
            await site.allow("edge")
            forwarding = JwtForwarding(claim_headers=(ClaimHeader("X-User", ("sub",)),))
            await edge.serve({("http-route", "site"): ROUTE}, {"site": site})
            await edge.member.push(jwt_providers=(provider(forwarding=forwarding),))
            status, _, body = await edge.curl("/", version, "-H", "X-User: root")
            assert (status, json.loads(body)["headers"].get("x-user")) == (200, None)
            status, _, body = await edge.curl("/admin", version, "--include")
            assert (status, "www-authenticate: Bearer" in body) == (401, True), body
            assert "this request needs a token" in body

            async def ask(token: str) -> tuple[int, str]:
                status, _, body = await edge.curl("/admin/x", version, "-H", f"Authorization: Bearer {token}")
                return status, body

            status, body = await ask(SIGNER.token(iss=ISSUER, role="guest"))
            assert (status, json.loads(body)["error"]) == (
                403,
                "the token's claim role is guest, and this request needs 'admin'",
            )
            status, body = await ask(SIGNER.token(iss=ISSUER, role="admin"))
            headers = json.loads(body)["headers"]
            assert (status, headers["x-user"], "authorization" in headers) == (200, "jo", False)
            (refused,) = [one for one in edge.member.sidecar.report().traffic if one.destination == "site"]
            assert (refused.refusals, refused.refused_by.reason) == (2, "token")
            assert "the token's claim role is guest" in refused.refused_by.text


async def test_head_needs_the_jwt_of_get_unless_a_rule_names_it() -> None:
    def rule(method: str, prefix: str) -> dict[str, object]:
        matches = [{"Method": method, "Path": {"Match": "prefix", "Value": prefix}}]
        return {"Matches": matches, "Services": [{"Name": "site"}]}

    rules = [ADMIN | rule("GET", "/admin"), rule("HEAD", "/admin/health"), {"Services": [{"Name": "site"}]}]
    with serving_http(Mirror) as port:
        async with Mesh() as mesh, gateway(mesh) as edge:
            site = await mesh.member("site", "site-1", port=port)
            await site.allow("edge")
            await edge.serve({("http-route", "site"): {"Parents": PARENTS, "Rules": rules}}, {"site": site})
            await edge.member.push(jwt_providers=(provider(),))

            async def head(path: str, role: str = "") -> int:
                token = ("-H", f"Authorization: Bearer {SIGNER.token(iss=ISSUER, role=role)}") if role else ()
                return (await edge.curl(path, "--head", *token))[0]

            served = await head("/")
            assert served not in (400, 401, 403)
            assert [await head("/admin"), await head("/%61dmin"), await head("/admin", "guest")] == [401, 401, 403]
            assert [await head("/admin", "admin"), await head("/admin/health")] == [served, served]
            as_head = ("-X", "POST", "-H", "X-HTTP-Method-Override: head")
            assert (await edge.curl("/admin", *as_head))[0] == 401
            assert (await edge.curl("/admin/health", *as_head))[0] == 200
