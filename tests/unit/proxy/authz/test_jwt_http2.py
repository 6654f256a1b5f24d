"""JWT verification for HTTP/2 requests and gRPC calls."""

import time

import h2.events

from proxy.authz import JwtVerifier, compile_policy
from raftstate.model.rows.jwt import ClaimHeader, JwtForwarding
from tests.support.trust.jwt import ISSUER, SIGNER, WHOLE, provider
from tests.unit.proxy.http.h2.support_inbound import WEB, setting


async def test_each_stream_needs_its_own_jwt() -> None:
    tokens = JwtVerifier(time.time)
    tokens.set_providers([provider(forwarding=JwtForwarding(claim_headers=(ClaimHeader("X-User", ("sub",)),)))])
    policy = compile_policy([WHOLE], False, tokens)
    login = ("authorization", f"Bearer {SIGNER.token(iss=ISSUER)}")
    async with setting(lambda request: policy.decide_request(WEB, "api", "", request)) as s:
        plain, call = s.request("/a"), s.request("/b", ("content-type", "application/grpc"))
        for _ in range(2):  # equal requests share their head
            s.request("/c?access_token=&x=1", login, ("x-user", "root"))
            await s.step()
        answers = {each.stream_id: dict(each.headers) for each in s.client.of(h2.events.ResponseReceived)}
        assert (answers[plain][":status"], answers[plain]["www-authenticate"]) == ("401", "Bearer")
        assert answers[call]["grpc-status"] == "16"
        assert "this request needs a token" in answers[call]["grpc-message"]
        (app,) = s.apps
        for each in app.of(h2.events.RequestReceived):
            headers = [field for field in each.headers if field[0] in ("authorization", "x-user", ":path")]
            assert sorted(headers) == [(":path", "/c?access_token=&x=1"), ("x-user", "jo")]
        assert len(app.of(h2.events.RequestReceived)) == 2
        assert s.connection.recheck() == 0
