"""Validation, feature levels and attachment of an http-route's Gateway API fields."""

from typing import Any

import pytest

from raftstate.entries.checks import check_new_entry
from raftstate.entries.schema import BadEntry
from raftstate.model.values.input_warnings import WarningsTo
from tests.support.gateways.ingress import listener_plan, to_all


@pytest.mark.parametrize(
    ("filters", "field"),
    [
        ({"CORS": {"AllowOrigins": ["https://a.example/"]}}, "CORS.AllowOrigins[0]"),
        ({"CORS": {"AllowOrigins": ["*"], "AllowHeaders": ["a\r\nb"]}}, "CORS.AllowHeaders[0]"),
        ({"URLRewrite": {"Path": {}}}, "URLRewrite.Path"),
        ({"RequestMirror": [{"Percent": 5}]}, "RequestMirror[0].BackendRef.Name"),
        ({"RequestMirror": [{"BackendRef": {"Name": "b"}, "Percent": 101}]}, "RequestMirror[0].Percent"),
    ],
)
def test_invalid_filters_are_rejected(filters: dict[str, Any], field: str) -> None:
    with pytest.raises(BadEntry) as error:
        check_new_entry("http-route", "r", {"Rules": [{"Filters": filters}]})
    assert error.value.field == f"Rules[0].Filters.{field}"


def test_a_parent_selects_listeners_by_port() -> None:
    entries = {
        ("api-gateway", "edge"): {"Listeners": [{"Name": "a", "Port": 80}, {"Name": "b", "Port": 81}]},
        ("http-route", "r"): to_all("shop", Parents=[{"Name": "edge", "Port": 81}]),
    }
    assert [list(listener_plan(entries, name).http_routes) for name in "ab"] == [[], ["r"]]


def test_rules_that_consul_would_route_differently_get_warnings() -> None:
    rules = [
        {
            "Matches": [{"Path": {"Match": "regex", "Value": "/.*"}}],
            "Services": [{"Name": "a", "Weight": 0}, {"Name": "b"}],
        },
        {"Matches": [{"Path": {"Match": "prefix", "Value": "/admin"}}]},
    ]
    warnings: list[str] = []
    with WarningsTo(warnings.append):
        check_new_entry("http-route", "r", {"Rules": rules})
    weight, order = warnings
    assert "Weight 0" in weight
    assert "'/admin'" in order
