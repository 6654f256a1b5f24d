"""Every HTTP feature, in every role and HTTP version."""

import asyncio
import json
import time
from pathlib import Path

import msgspec
import pytest

from proxy.http.route import RouteSettings
from proxy.listeners import ingress_upstream
from raftstate.model.proxy.request_limits import RequestLimit, RequestLimits
from raftstate.model.proxy.request_tests import Fault, Mirror, RequestTests
from raftstate.model.rows.intention import ALLOW, HTTPMatch, Intention, Permission
from raftstate.model.rows.jwt import ClaimHeader, JwtForwarding
from tests.support.promises import eventually
from tests.support.telemetry.otlp import Collector
from tests.support.trust.jwt import ASKED, ISSUER, SIGNER, provider
from tests.unit.proxy.filters.stage import EGRESS, INGRESS, Stage, every_role_and_version, stage

pytestmark = every_role_and_version


def only(s: Stage, prefix: str) -> Intention:
    return Intention(s.caller.service, "api", permissions=(Permission(ALLOW, HTTPMatch(path_prefix=prefix)),))


def request_tests(**parts) -> tuple[RequestTests, ...]:
    return (RequestTests("request-tests 'api'", time.time() + 600, **parts),)


async def test_a_request_and_its_response_pass_unchanged(case) -> None:
    async with stage(case) as s:
        response = await s.request("/a?x=1", b"hello", x_key="5")
        assert (response.status, response.headers["server"], response.body) == (200, "app", b"ok")
        (seen,) = s.server.seen
        assert (seen.path, seen.headers["x-key"], seen.body) == ("/a?x=1", "5", b"hello")


async def test_only_apps_in_the_mesh_learn_the_callers_identity(case) -> None:
    async with stage(case) as s:
        await s.request(x_forwarded_client_cert="URI=forged")
        identity = s.server.seen[0].headers.get("x-forwarded-client-cert")
        assert identity is None if s.role == EGRESS else identity.endswith(f"/svc/{s.caller.service}")


async def test_permissions_decide_on_the_normalized_path(case) -> None:
    async with stage(case) as s:
        await s.intentions(only(s, "/a/open"))
        statuses = [(await s.request(path)).status for path in ("/a/x/../open", "/a/open/../closed", "/a/open%2f")]
        assert statuses == [200, 403, 400]
        assert [one.path for one in s.server.seen] == ["/a/open"]


async def test_a_revoked_permission_aborts_the_request_in_flight(case) -> None:
    async with stage(case) as s:
        s.server.open.clear()
        pending = asyncio.create_task(s.request("/a/held"))
        await eventually(lambda: len(s.server.seen) == 1)
        await s.intentions(only(s, "/a/other"))
        assert (await pending).status == 403


async def test_a_jwt_is_required_and_its_claims_reach_the_app(case) -> None:
    async with stage(case) as s:
        forwarding = JwtForwarding(claim_headers=(ClaimHeader("X-User", ("sub",)),))
        await s.callee.push(jwt_providers=(provider(forwarding=forwarding),))
        await s.intentions(msgspec.structs.replace(Intention(s.caller.service, "api", action=ALLOW), jwt=ASKED[0]))
        rejected = await s.request(x_user="root")
        assert (rejected.status, rejected.headers["www-authenticate"]) == (401, "Bearer")
        assert (await s.request(x_user="root", authorization=f"Bearer {SIGNER.token(iss=ISSUER)}")).status == 200
        (seen,) = s.server.seen
        assert (seen.headers["x-user"], seen.headers.get("authorization")) == ("jo", None)


async def test_rate_limiting(case) -> None:
    async with stage(case) as s:
        await s.policy(limits=(RequestLimits("request-limits 'api'", (RequestLimit(0.001, 2),)),))
        responses = [await s.request() for _ in range(3)]
        assert [one.status for one in responses] == [200, 200, 429]
        assert int(responses[2].headers["retry-after"]) > 900
        await s.policy(limits=())
        assert (await s.request()).status == 200


async def test_fault_injection(case) -> None:
    async with stage(case) as s:
        await s.policy(tests=request_tests(faults=(Fault(100, status=500),)))
        assert ((await s.request()).status, s.server.seen) == (500, [])
        await s.policy(tests=request_tests(faults=(Fault(100, 0.05),)))
        started = time.monotonic()
        assert (await s.request(body=b"late")).status == 200
        assert time.monotonic() - started >= 0.05
        assert s.server.seen[0].body == b"late"


@pytest.mark.parametrize("faults", [(), (Fault(100, 0.01),)], ids=["at once", "after a delay"])
async def test_mirroring(case, faults) -> None:
    async with stage(case) as s:
        target = await s.mirror_target()
        target.statuses = [404]
        await s.policy(tests=request_tests(mirrors=(Mirror("next", 100),), faults=faults))
        for _ in range(2):
            assert (await s.request("/a?x=1", b"hello", x_key="5")).status == 200
        await eventually(
            lambda: [(one.same_status, one.other_status) for one in s.subject.sidecar.report().mirrored] == [(1, 1)]
        )
        seen = target.seen[0]
        assert (seen.path, seen.headers["x-key"], seen.body) == ("/a?x=1", "5", b"hello")
        assert seen.headers["x-lictor-copy-of"] == ("edge" if s.role == INGRESS else "api")


async def test_a_prefix_is_rewritten_and_cannot_be_escaped(case) -> None:
    async with stage(case) as s:
        await s.route(PrefixRewrite="/public/")
        assert [(await s.request(path)).status for path in ("/a/x?y", "/a../private", "/a%2e%2e/x")] == [
            200,
            400,
            400,
        ]
        assert [one.path for one in s.server.seen] == ["/public/x?y"]


async def test_header_edits_apply_to_requests_responses_and_local_replies(case) -> None:
    async with stage(case) as s:
        edits = {"RequestHeaders": {"Set": {"X-Key": "6"}}, "ResponseHeaders": {"Set": {"Server": "edited"}}}
        await s.route(**edits)
        assert (await s.request(x_key="5")).headers["server"] == "edited"
        assert s.server.seen[0].headers["x-key"] == "6"
        await s.route(config={"limits": {"max_concurrent_requests": 0}}, **edits)
        local = await s.request()
        assert (local.status, local.headers["server"], local.headers["x-envoy-overloaded"]) == (503, "edited", "true")


async def test_retries_replay_the_body_and_stop_at_their_limit(case) -> None:
    async with stage(case) as s:
        await s.route(NumRetries=2, RetryOnStatusCodes=[409])
        s.server.statuses = [409, 409]
        assert (await s.request(body=b"again")).status == 200
        s.server.statuses = [409] * 4
        assert (await s.request(body=b"again")).status == 409
        assert [one.body for one in s.server.seen] == [b"again"] * 6


@pytest.mark.parametrize("timeout", ["RequestTimeout", "IdleTimeout"])
async def test_timeouts(case, timeout) -> None:
    async with stage(case) as s:
        await s.route(**{timeout: "100ms"})
        s.server.open.clear()
        assert (await s.request()).status == 504


async def test_max_connections(case) -> None:
    """A connection carries one HTTP/1.1 request, or as many HTTP/2 streams as the peer accepts."""
    async with stage(case) as s:
        await s.route(config={"limits": {"max_connections": 1}})
        multiplexed = s.protocol == "http2"
        capacity = 128 if multiplexed else 1
        assert (await s.request()).status == 200
        s.server.open.clear()
        pending = [asyncio.create_task(s.request()) for _ in range(capacity + 2)]
        (upstream,) = s.caller.sidecar.upstreams.by_name.values()
        limits = upstream.router.limits_of(RouteSettings("api"))
        await eventually(lambda: limits.pending == 2 and len(s.server.seen) == 1 + capacity)
        s.server.open.set()
        assert {one.status for one in await asyncio.gather(*pending)} == {200}
        assert (limits.in_flight, limits.pending, limits.slots_in_use) == (0, 0, 0)


async def test_responses_and_local_replies_are_logged_and_counted(case, tmp_path: Path) -> None:
    log = tmp_path / "access.log"
    async with stage(case, access_log=str(log)) as s:
        await s.request("/a?secret=1")
        await s.policy(tests=request_tests(faults=(Fault(100, status=500),)))
        await s.request()
        page = s.subject.sidecar.context.metrics.render()
        assert 'code="200",origin="app"} 1' in page
        assert 'code="500",origin="fault"} 1' in page
    lines = [json.loads(line) for line in log.read_text().splitlines()]
    assert [(one["path"], one["code"], one["origin"], one["destination"]) for one in lines] == [
        ("/a", 200, "app", "api"),
        ("/a", 500, "fault", "api"),
    ]


async def test_a_trace_is_continued(case, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("proxy.telemetry.span_export.EXPORT_S", 0.01)
    trace_id = "4bf92f3577b34da6a3ce929d0e0e4736"
    collector = Collector()
    try:
        async with stage(case, otlp_endpoint=await collector.start()) as s:
            await s.request(traceparent=f"00-{trace_id}-00f067aa0ba902b7-01")
            await eventually(lambda: len(collector.spans) == 1)
    finally:
        await collector.stop()
    (span,) = collector.spans
    assert (span.trace_id, span.parent_span_id) == (trace_id, "00f067aa0ba902b7")
    assert s.server.seen[0].headers["traceparent"] == f"00-{trace_id}-{span.span_id}-01"


async def test_finished_requests_free_their_share_of_the_limits(case, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ingress_upstream, "REQUESTS_MAX", 2)
    async with stage(case) as s:
        await s.route(config={"limits": {"max_concurrent_requests": 1}})
        await s.intentions(only(s, "/a/open"))
        statuses = [(await s.request(path)).status for path in ("/a/open", "/a/closed") * 3]
        assert statuses == [200, 403] * 3
