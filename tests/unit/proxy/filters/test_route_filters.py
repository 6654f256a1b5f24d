"""The filters of an http-route, for every pair of HTTP versions."""

import time
from itertools import product
from typing import Any

import pytest

from tests.support.promises import eventually
from tests.support.trust.jwt import provider
from tests.unit.proxy.filters.stage import CASES, INGRESS, JWT, rule, stage

pytestmark = pytest.mark.parametrize("case", [case for case in CASES if case[0] == INGRESS], ids="-".join)

APP = "https://app.shop.example"


async def test_preflights_need_no_jwt_and_a_401_has_cors_headers(case) -> None:
    cors = {"AllowOrigins": ["https://*.shop.example"], "AllowMethods": ["*"], "AllowHeaders": ["Authorization"]}
    async with stage(case) as s:
        await s.caller.push(jwt_providers=(provider(),))
        await s.rules(rule(method="PUT", CORS=cors), Default=JWT)
        allowed = await s.request(method="OPTIONS", origin=APP, access_control_request_method="PUT")
        assert (allowed.status, allowed.headers["access-control-allow-origin"]) == (204, APP)
        assert allowed.headers["access-control-allow-methods"] == "PUT"
        assert allowed.headers["access-control-allow-headers"] == "Authorization"
        malformed = ("https://evil.example/.shop.example", "https://.shop.example", "https://a@b.shop.example")
        for origin in ("https://evilshop.example", "http://app.shop.example", f"{APP}:8443", "null", *malformed):
            denied = await s.request(method="OPTIONS", origin=origin, access_control_request_method="PUT")
            assert (denied.status, denied.headers.get("access-control-allow-origin")) == (403, None)
        rejected = await s.request(method="PUT", origin=APP)
        assert (rejected.status, rejected.headers["access-control-allow-origin"]) == (401, APP)
        assert s.server.seen == []


async def test_a_rule_skips_the_default_jwt_but_not_the_override(case) -> None:
    async with stage(case) as s:
        await s.caller.push(jwt_providers=(provider(),))
        for policy, expected in (("Default", [200, 401]), ("Override", [401, 401])):
            await s.rules(rule("/open", SkipDefaultJWT=True), rule("/"), **{policy: JWT})
            assert [(await s.request(path)).status for path in ("/open", "/closed")] == expected


async def test_host_and_path_rewrites(case) -> None:
    async with stage(case) as s:
        await s.rules(
            rule("/full", URLRewrite={"Hostname": "inner.example", "Path": {"ReplaceFullPath": "/new"}}),
            rule("/strip", URLRewrite={"Path": {"ReplacePrefixMatch": ""}}),
            rule("/own", own={"URLRewrite": {"Path": {"ReplacePrefixMatch": "/b/"}}}, URLRewrite={"Path": "/c"}),
        )
        for path in ("/full/x?q=1", "/strip", "/strip/x", "/own", "/own/x"):
            await s.request(path)
        assert [one.path for one in s.server.seen] == ["/new?q=1", "/", "/x", "/b", "/b/x"]
        headers = s.server.seen[0].headers
        assert (headers.get("host") or headers[":authority"], headers["x-forwarded-host"]) == ("inner.example", "api")


async def test_a_replaced_prefix_ends_at_a_segment_boundary(case) -> None:
    async with stage(case) as s:
        await s.rules(
            rule("/a", URLRewrite={"Path": {"ReplacePrefixMatch": "/public/"}}),
            rule("/b", URLRewrite={"Path": {"ReplacePrefixMatch": "/public"}}),
            rule("/c", RequestRedirect={"Path": {"ReplacePrefixMatch": "/public"}}),
        )
        statuses = [(await s.request(path)).status for path in ("/a-keys/x", "/b-keys/x", "/b../x", "/b%2e%2e/x")]
        assert statuses == [200, 200, 400, 400]
        assert [one.path for one in s.server.seen] == ["/public/-keys/x"] * 2
        assert (await s.request("/c-keys")).headers["location"] == "http://api/public/-keys"


async def test_consuls_form_of_a_rewrite_does_not_depend_on_the_number_of_services(case) -> None:
    async with stage(case) as s:
        rules = [
            rule("/a", own={"URLRewrite": {"Path": "/new"}}),
            rule("/b", own={"URLRewrite": {"Path": "/new/"}}),
            rule("/c", own={"URLRewrite": {"Hostname": "inner.example"}}, URLRewrite={"Path": "/new"}),
        ]
        for count in (1, 2):
            await s.rules(*({**one, "Services": one["Services"] * count} for one in rules))
            for path in ("/ax", "/b", "/c/x"):
                await s.request(path)
        assert [one.path for one in s.server.seen] == ["/newx", "/new/", "/new/x"] * 2


def rewrites_to(name: str) -> list[dict[str, Any]]:
    """Return a rewrite of ``PREFIX/x`` to ``/NAME/x`` in each form."""
    return [
        {"Path": path} for path in (f"/{name}", {"ReplacePrefixMatch": f"/{name}"}, {"ReplaceFullPath": f"/{name}/x"})
    ]


async def test_a_services_rewrite_takes_precedence_in_every_form(case) -> None:
    pairs = list(product(rewrites_to("service"), rewrites_to("rule")))
    rules = [rule(f"/{n}", own={"URLRewrite": own}, URLRewrite=other) for n, (own, other) in enumerate(pairs)]
    async with stage(case) as s:
        for count in (1, 2):
            await s.rules(*({**one, "Services": one["Services"] * count} for one in rules))
            for n in range(len(rules)):
                await s.request(f"/{n}/x")
        assert [one.path for one in s.server.seen] == ["/service/x"] * 2 * len(rules)


async def test_a_services_redirect_does_not_reveal_the_rules_rewrite(case) -> None:
    redirect = {"RequestRedirect": {"Scheme": "https"}}
    rules = [
        rule(f"/{n}", own=redirect, URLRewrite={**rewrite, "Hostname": "inner.example"})
        for n, rewrite in enumerate(rewrites_to("inner"))
    ]
    rules.append(rule("/3", own={**redirect, "URLRewrite": {"Path": "/own"}}, URLRewrite={"Path": "/inner"}))
    async with stage(case) as s:
        await s.rules(*rules)
        locations = [(await s.request(f"/{n}/x")).headers["location"] for n in range(len(rules))]
        assert locations == [f"https://api/{prefix}/x" for prefix in ("0", "1", "2", "own")]


async def test_redirects_by_path_and_status(case) -> None:
    async with stage(case) as s:
        await s.rules(
            rule("/old", RequestRedirect={"Path": {"ReplacePrefixMatch": "/new"}}),
            rule("/same", RequestRedirect={"StatusCode": 303}),
            rule("/own", own={"RequestRedirect": {"Path": {"ReplaceFullPath": "/"}, "StatusCode": 302}}),
        )
        responses = [await s.request(path) for path in ("/old/x?q", "/same", "/own/x")]
        assert [(one.status, one.headers["location"]) for one in responses] == [
            (308, "http://api/new/x?q"),
            (303, "http://api/same"),
            (302, "http://api/"),
        ]
        assert not any(one.body for one in responses)


async def test_mirrors_copy_their_share(case) -> None:
    async with stage(case) as s:
        mirror = {"BackendRef": {"Name": "next"}}
        await s.rules(
            rule("/none", RequestMirror=[{**mirror, "Fraction": {"Numerator": 0}}]),
            rule("/all", RequestMirror=[{"BackendRef": {"Name": "missing"}}, mirror]),
        )
        target = await s.mirror_target()
        assert [(await s.request(path, b"hello")).status for path in ("/none", "/all")] == [200, 200]
        await eventually(lambda: bool(target.seen))
        assert [(one.path, one.body) for one in target.seen] == [("/all", b"hello")]


async def test_each_attempt_has_a_timeout(case) -> None:
    timeouts = {"BackendRequestTimeout": "200ms"}
    async with stage(case) as s:
        await s.rules(rule(TimeoutFilter=timeouts), rule("/b", TimeoutFilter=timeouts, RetryFilter={"NumRetries": 1}))
        s.server.open.clear()
        assert [(await s.request(path)).status for path in ("/a", "/b")] == [504, 504]
        await eventually(lambda: [one.path for one in s.server.seen] == ["/a", "/b", "/b"])


async def test_retries_back_off_within_the_request_timeout(case) -> None:
    retry = {"NumRetries": 1, "RetryOnStatusCodes": [500]}
    async with stage(case) as s:
        await s.rules(
            rule(RetryFilter={**retry, "Backoff": "100ms"}),
            rule("/b", RetryFilter={**retry, "Backoff": "1m"}, TimeoutFilter={"RequestTimeout": "100ms"}),
        )
        s.server.statuses, started = [500, 200, 500], time.monotonic()
        assert (await s.request(body=b"hello")).status == 200
        assert time.monotonic() - started >= 0.099
        assert [one.body for one in s.server.seen] == [b"hello", b"hello"]
        assert (await s.request("/b")).status == 504
