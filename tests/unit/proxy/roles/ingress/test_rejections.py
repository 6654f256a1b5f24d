"""Calls that a gateway sends to no instance count as calls to the service that was asked for."""

from __future__ import annotations

from proxy.telemetry.refusals import destination_of, services_behind
from tests.support.gateways import listener_upstream, to_all


def test_the_made_up_service_of_a_listener_is_never_named() -> None:
    routes = {("http-route", "a"): to_all("shop", "/shop"), ("http-route", "b"): to_all("api")}
    several, one = listener_upstream(1, routes, {}), listener_upstream(1, {("http-route", "a"): to_all("shop")}, {})
    assert destination_of(several, services_behind(several.plan), "shop has no instance") == "shop"
    assert destination_of(several, services_behind(several.plan), "more than 5 connections") == ""
    assert destination_of(one, services_behind(one.plan), "more than 5 connections") == "shop"
    assert destination_of(several, services_behind(several.plan), "subset v1 of api has no instance") == "api"
