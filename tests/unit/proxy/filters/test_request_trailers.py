"""Uvicorn appends a request's trailers to its headers, so a trailer must not get past a rule for that header."""

import pytest

from raftstate.model.rows.jwt import ClaimHeader, JwtForwarding
from tests.support.http.peers import Message, call_http1, call_http2, serve_http1, serve_http2
from tests.support.trust.jwt import provider
from tests.unit.proxy.filters.stage import (
    CASES,
    EGRESS,
    INGRESS,
    Server,
    Stage,
    configure,
    every_role_and_version,
    stage,
)

at_a_gateway = pytest.mark.parametrize("case", [case for case in CASES if case[0] == INGRESS])
TO_API = {"Services": [{"Name": "api"}]}
CALL = {"http": call_http1, "http2": call_http2}
SERVE = {"http": serve_http1, "http2": serve_http2}


@pytest.fixture(autouse=True)
def server_that_reads_trailers(monkeypatch: pytest.MonkeyPatch) -> None:
    async def serve(self, reader, writer) -> None:
        def respond(request: Message) -> Message:
            self.seen.append(request)
            return Message((b"200",), [(b"content-length", b"2")], b"ok")

        await SERVE[self.protocol](respond, reader, writer)

    monkeypatch.setattr(Server, "serve", serve)


async def forwarded(s: Stage, version: str, *names: bytes) -> list[bytes]:
    """Send a request with these trailers and a checksum. Return the names of those that the app receives."""
    trailers = [(name, b"forged") for name in (*names, b"x-checksum")]
    response = await CALL[version](s.port, Message((b"POST", b"/a"), [(b"host", b"api")], b"body", trailers))
    assert response.start == (b"200",)
    return [name for name, _ in s.server.seen[-1].trailers]


@at_a_gateway
async def test_forwarding_headers_are_removed(case) -> None:
    async with stage(case) as s:
        names = (b"x-forwarded-for", b"remote_user", b"x.real.ip", b"x-lictor-copy-of")
        assert await forwarded(s, case[1], *names) == [b"x-checksum"]


@every_role_and_version
async def test_method_overrides_are_removed(case) -> None:
    async with stage(case) as s:
        assert await forwarded(s, case[1], b"x-http-method-override", b"x_http_method") == [b"x-checksum"]


@pytest.mark.parametrize("case", [case for case in CASES if case[0] != EGRESS])
async def test_claim_headers_are_removed(case) -> None:
    claims = JwtForwarding(claim_headers=(ClaimHeader("X-User", ("sub",)),))
    async with stage(case) as s:
        await s.callee.push(jwt_providers=(provider(forwarding=claims),))
        assert await forwarded(s, case[1], b"x-user", b"x.user") == [b"x-checksum"]


@every_role_and_version
async def test_headers_that_the_route_sets_or_removes_are_removed(case) -> None:
    async with stage(case) as s:
        await s.route(RequestHeaders={"Set": {"X-Tenant": "a"}, "Remove": ["X-Debug"]})
        assert await forwarded(s, case[1], b"x-tenant", b"x-debug") == [b"x-checksum"]


@every_role_and_version
@pytest.mark.parametrize("action", ["DROP_HEADER", "REJECT_REQUEST"])
async def test_names_with_underscores_are_removed_unless_allowed(case, action) -> None:
    async with stage(case) as s:
        await configure(s, HeadersWithUnderscoresAction=action)
        assert await forwarded(s, case[1], b"x_one") == [b"x-checksum"]


@at_a_gateway
async def test_identity_headers_of_forward_authentication_are_removed_on_other_rules(case) -> None:
    filters = {"ForwardAuth": {"Service": "api", "CopyHeaders": ["X-Who"]}}
    private = {"Matches": [{"Path": {"Match": "prefix", "Value": "/private"}}], "Filters": filters}
    async with stage(case) as s:
        await s.rules(TO_API, TO_API | private)
        assert await forwarded(s, case[1], b"x-who") == [b"x-checksum"]


@at_a_gateway
async def test_trailers_are_dropped_if_a_header_selects_a_restricted_rule(case) -> None:
    matches = [{"Headers": [{"Name": "X-Admin", "Match": "exact", "Value": "forged"}]}]
    restricted = {"Matches": matches, "Filters": {"ClientAddresses": {"Allow": ["192.0.2.0/24"]}}}
    async with stage(case) as s:
        await s.rules(TO_API, TO_API | restricted)
        assert await forwarded(s, case[1], b"x-admin") == []
