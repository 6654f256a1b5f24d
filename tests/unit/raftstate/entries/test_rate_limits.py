"""``RateLimits`` of service-defaults, as Consul's users write it."""

from typing import Any

import pytest

from raftstate.entries import BadEntry, check_new_entry
from raftstate.entries.rate_limits import rate_limits
from raftstate.model.proxy.plan import Match
from raftstate.model.proxy.request_limits import RequestLimit


def stored(level: dict[str, Any]) -> dict[str, Any]:
    entry = {"Kind": "service-defaults", "Name": "api", "Protocol": "http", "RateLimits": {"InstanceLevel": level}}
    return check_new_entry("service-defaults", "api", {key: entry[key] for key in ("Protocol", "RateLimits")}) | entry


def test_routes_come_first_and_the_general_limit_last() -> None:
    level = {
        "RequestsPerSecond": 1234,
        "RequestsMaxBurst": 2345,
        "Routes": [
            {"PathExact": "/foo", "RequestsPerSecond": 111, "RequestsMaxBurst": 222},
            {"path_prefix": "/admin", "requests_per_second": "333"},
        ],
    }
    (found,) = rate_limits(stored(level))
    assert found.first_only
    assert found.display_name == "service-defaults 'api'"
    assert found.limits == (
        RequestLimit(111, 222, Match(path_exact="/foo")),
        RequestLimit(333, 0, Match(path_prefix="/admin")),
        RequestLimit(1234, 2345),
    )


@pytest.mark.parametrize("level", [{}, {"RequestsPerSecond": 0, "RequestsMaxBurst": 0, "Routes": None}])
def test_settings_that_limit_nothing_are_accepted(level: dict[str, Any]) -> None:
    assert rate_limits(stored(level)) == ()


@pytest.mark.parametrize(
    ("level", "field"),
    [
        ({"RequestsPerSecond": -1}, "RequestsPerSecond"),
        ({"RequestsMaxBurst": 5}, "RequestsPerSecond"),
        ({"RequestsPerSecond": "often"}, "RequestsPerSecond"),
        ({"RequestPerSecond": 5}, "RequestPerSecond"),
        ({"Routes": [{"PathExact": "/a"}]}, "Routes[0].RequestsPerSecond"),
        ({"Routes": [{"RequestsPerSecond": 1}]}, "Routes[0]"),
        ({"Routes": [{"PathExact": "/a", "PathPrefix": "/", "RequestsPerSecond": 1}]}, "Routes[0]"),
        ({"Routes": [{"PathRegex": "(", "RequestsPerSecond": 1}]}, "Routes[0].PathRegex"),
        ({"Routes": [{"PathPrefix": "a", "RequestsPerSecond": 1}]}, "Routes[0].PathPrefix"),
    ],
)
def test_ambiguous_input_is_rejected_by_field(level: dict[str, Any], field: str) -> None:
    with pytest.raises(BadEntry) as error:
        stored(level)
    assert error.value.field == f"RateLimits.InstanceLevel.{field}"
