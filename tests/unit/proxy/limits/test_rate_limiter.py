"""The rate limiter: requests admitted per second, and the response to those over the limit."""

import asyncio
import re

import h2.events
import pytest

from proxy.authz import Request
from proxy.limits.rate_limiter import DEMANDS_MAX, KEYS_MAX, RequestLimiter
from proxy.message.headers import headers_of
from raftstate.model.proxy.plan import Match
from raftstate.model.proxy.request_limits import RequestLimit, RequestLimits
from raftstate.model.proxy.sidecar import CallerTrust, TrustedGateway
from tests.support.http.filter import App, rig
from tests.unit.proxy.http.h2.support_inbound import setting

GET = b"GET %s HTTP/1.1\r\nHost: db\r\n\r\n"


def limiter(*limits: RequestLimit, shared: bool = False) -> RequestLimiter:
    return RequestLimiter((RequestLimits("service-defaults 'api'", limits, first_only=not shared, shared=shared),))


def admitted(one: RequestLimiter, count: int, now: float, path: str = "/") -> int:
    return sum(one.check(Request("GET", path), "web", now) is None for _ in range(count))


def test_a_burst_is_followed_by_the_steady_rate() -> None:
    one = limiter(RequestLimit(10, 25))
    assert admitted(one, 100, 1000.0) == 25
    assert admitted(one, 100, 1000.5) == 5
    assert sum(admitted(one, 3, 1001 + step / 100) for step in range(1000)) == 104, "in 10.49 s"
    assert admitted(one, 100, 5000.0) == 25, "a pause gives no more than a burst"


def test_the_default_burst_is_one_second_of_requests() -> None:
    assert admitted(limiter(RequestLimit(10)), 100, 1000.0) == 10
    slow = limiter(RequestLimit(0.5))
    assert [admitted(slow, 2, at) for at in (0.0, 1.9, 2.0, 3.0)] == [1, 0, 1, 0]


def test_the_first_matching_route_applies_however_the_path_is_spelled() -> None:
    one = limiter(
        RequestLimit(1, 0, Match(path_exact="/login")),
        RequestLimit(2, 0, Match(path_regex="/v[0-9]+/.*")),
        RequestLimit(3, 0, Match(path_prefix="/v")),
        RequestLimit(5),
    )
    assert admitted(one, 9, 0.0, "/login?a=1") == 1
    assert admitted(one, 9, 0.0, "/x/..//%6Cogin") == 0, "the same path"
    assert admitted(one, 9, 0.0, "/v1/a") == 2
    assert admitted(one, 9, 0.0, "/v") == 3
    assert admitted(one, 9, 0.0, "/") == 5


def test_a_rejected_client_gets_the_limit_and_the_retry_time() -> None:
    one = limiter(RequestLimit(0.1, 0, Match(path_prefix="/a")))
    assert one.check(Request("GET", "/a"), "web", 50.0) is None
    refused = one.check(Request("GET", "/a"), "web", 52.5)
    assert refused is not None
    assert refused.headers.first(b"retry-after") == b"8"
    assert refused.message == "0.1 requests a second for each instance to /a, by service-defaults 'api'"


def asking(one: RequestLimiter, count: int, caller: str = "web", client: str = "", **headers: str) -> int:
    request = Request.of("GET", "/", {name.replace("_", "-"): value for name, value in headers.items()})
    return sum(one.check(request, caller, 100.0, client) is None for _ in range(count))


def test_each_client_caller_or_value_has_its_own_limit() -> None:
    clients = limiter(RequestLimit(2, per="client"))
    assert (asking(clients, 5, client="192.0.2.1"), asking(clients, 5, client="192.0.2.2")) == (2, 2)
    callers = limiter(RequestLimit(2, per="caller"))
    assert (asking(callers, 5), asking(callers, 5, "cart"), asking(callers, 5)) == (2, 2, 0)
    keys = limiter(RequestLimit(2, per="header", header="X-Key"))
    assert (asking(keys, 5, x_key="a"), asking(keys, 5, x_key="b" * 9000), asking(keys, 5, x_key="a")) == (2, 2, 0)
    assert asking(keys, 5) + asking(keys, 5, "cart") == 2, "those without the header share one"


def test_jwts_with_the_same_claim_share_one_limit() -> None:
    one = limiter(RequestLimit(2, per="claim", claim=("org", "name")))

    def passed(count: int, **claims: object) -> int:
        request = Request("GET", "/")
        request.claims = dict(claims)
        return sum(one.check(request, "web", 100.0) is None for _ in range(count))

    assert (passed(3, org={"name": "a"}, sub="x"), passed(3, org={"name": "a"}, sub="y")) == (2, 0)
    assert (passed(3, org={"name": ["a", 1]}), passed(3, sub="x"), passed(3)) == (2, 2, 0)


def test_an_admitted_request_counts_for_every_limit_and_a_rejected_one_for_none() -> None:
    both = limiter(RequestLimit(3), RequestLimit(2, per="client"), shared=True)
    assert (asking(both, 9, client="a"), asking(both, 9, client="b"), asking(both, 9, client="c")) == (2, 1, 0)


def test_per_client_memory_is_bounded_and_raw_values_are_not_stored() -> None:
    one = limiter(RequestLimit(1, per="header", header="x-key"), shared=True)
    for number in range(KEYS_MAX + 10):
        one.check(Request("GET", "/", headers_of([(b"x-key", b"secret%d" % number)])), "web", number / 1000)
    (limit,) = one._shared
    assert len(limit.buckets) <= KEYS_MAX
    newest = Request("GET", "/", headers_of([(b"x-key", b"secret%d" % (KEYS_MAX - 1))]))
    assert one.check(newest, "web", (KEYS_MAX + 10) / 1000) is not None, "the oldest buckets are evicted"
    told = one.demands(20.0)
    assert len(told) == DEMANDS_MAX
    assert "secret" not in str(told)


async def test_http1_requests_beyond_the_limit_get_a_429() -> None:
    async with rig(App()) as r:
        r.http.configure(limiter=limiter(RequestLimit(0.01, 2)))
        limited: list[tuple[str, str]] = []
        r.http.configure(on_rejected=lambda one, reply: limited.append((one.client.identity.service, reply.message)))
        got = await r.exchange(GET % b"/a" * 3)
        assert re.findall(rb"HTTP/1.1 (\d+)", got) == [b"200", b"200", b"429"]
        assert b"\r\nretry-after: 100\r\n" in got
        assert len(r.app.seen) == 2
        assert r.stats.requests[("GET", 429, "rate-limited")] == 1
        assert limited == [("web", "0.01 requests a second for each instance, by service-defaults 'api'")]
        r.http.configure(trust=CallerTrust((TrustedGateway("web"),)))
        again = await r.exchange(b"GET /a HTTP/1.1\r\nHost: db\r\nX-Forwarded-For: 192.0.2.1\r\n\r\n")
        assert b'{"error": "too many requests"}' in again, "clients outside learn no names"


async def test_http2_and_grpc_requests_beyond_the_limit() -> None:
    async with setting() as s:
        s.side.configure(limiter=limiter(RequestLimit(0.01, 1)))
        s.request()
        await s.step()
        assert len(s.apps[0].of(h2.events.RequestReceived)) == 1
        plain, grpc = s.request(), s.request("/a", ("content-type", "application/grpc"))
        await s.step()
        answers = {one.stream_id: dict(one.headers) for one in s.client.of(h2.events.ResponseReceived)}
        assert (answers[plain][":status"], answers[plain]["retry-after"]) == ("429", "100")
        assert (answers[grpc][":status"], answers[grpc]["grpc-status"]) == ("200", "8"), "RESOURCE_EXHAUSTED"
        assert answers[grpc]["grpc-message"].startswith("0.01 requests a second")
        assert len(s.apps[0].of(h2.events.RequestReceived)) == 1
        await asyncio.sleep(0)


def test_every_value_of_a_repeated_header_counts() -> None:
    one = limiter(RequestLimit(1, per="header", header="x-key"))

    def status(*fields: tuple[bytes, bytes]) -> int:
        reply = one.check(Request("GET", "/", headers_of(fields)), "web", 0.0)
        return 200 if reply is None else reply.status

    assert status((b"x-key", b"a"), (b"x-key", b"b"), (b"x-key", b"a")) == 200
    assert status((b"x-key", b"b")) == 429
    assert status((b"x-key", b"a"), (b"x-key", b"1")) == 429
    assert status((b"x_key", b"2"), (b"x-key", b"a")) == 429
    assert status(*[(b"x-key", b"%d" % number) for number in range(9)]) == 400
    assert status(*[(b"x-key", b"%d" % number) for number in range(8)]) == 200


@pytest.mark.parametrize(
    ("client", "headers", "is_named"),
    [
        ("", {"x-forwarded-for": "192.0.2.1"}, True),
        ("192.0.2.1", {"x-forwarded-for": "192.0.2.1"}, False),
        ("", {}, False),
    ],
)
def test_a_rejection_says_if_the_callers_forwarded_for_was_ignored(
    client: str, headers: dict, is_named: bool
) -> None:
    one, request = limiter(RequestLimit(1, per="client")), Request.of("GET", "/", headers)
    assert one.check(request, "front", 1.0, client) is None
    message = one.check(request, "front", 1.0, client).message
    assert ("TrustForwardedFor" in message, message.endswith(", by service-defaults 'api'")) == (is_named, True)
