"""The ``request-limits`` config entry."""

from typing import Any

import msgspec
import pytest

from raftstate.entries import BadEntry, check_new_entry
from raftstate.entries.kinds.request_limits import LimitsEntry, limits_of
from raftstate.model.proxy.plan import Match
from raftstate.model.proxy.request_limits import RequestLimit


def stored(*limits: dict[str, Any]) -> dict[str, Any]:
    return check_new_entry("request-limits", "api", {"Limits": list(limits)})


def test_limits_in_common_notations() -> None:
    entry = stored(
        {"per": "Client", "requests_per_second": "10", "requests_max_burst": 20},
        {"Per": "header", "Header": "x-key", "RequestsPerSecond": 0.5, "Match": {"HTTP": {"PathPrefix": "/v1"}}},
        {"RequestsPerSecond": 1000},
        {"Per": "claim", "Claim": "sub", "RequestsPerSecond": 5},
    )
    found = limits_of("api", msgspec.convert(entry, LimitsEntry))
    assert (found.display_name, found.shared, found.first_only) == ("request-limits 'api'", True, False)
    assert found.limits == (
        RequestLimit(10, 20, per="client"),
        RequestLimit(0.5, 0, Match(path_prefix="/v1"), "header", "x-key"),
        RequestLimit(1000),
        RequestLimit(5, per="claim", claim=("sub",)),
    )


@pytest.mark.parametrize(
    ("limit", "field"),
    [
        ({}, "RequestsPerSecond"),
        ({"RequestsPerSecond": -5}, "RequestsPerSecond"),
        ({"RequestsPerSecond": 5, "RequestsMaxBurst": -1}, "RequestsMaxBurst"),
        ({"RequestsPerSecond": 5, "Per": "city"}, "Per"),
        ({"RequestsPerSecond": 5, "Per": "header"}, "Header"),
        ({"RequestsPerSecond": 5, "Header": "x-key"}, "Header"),
        ({"RequestsPerSecond": 5, "Per": "claim"}, "Claim"),
        ({"RequestsPerSecond": 5, "Claim": "sub"}, "Claim"),
        ({"RequestsPerSecond": 5, "Match": {"HTTP": {"PathPrefix": "a"}}}, "Match.HTTP.PathPrefix"),
        ({"RequestsPerSecond": 5, "Match": {"HTTP": {"PathRegex": "("}}}, "Match.HTTP.PathRegex"),
    ],
)
def test_ambiguous_input_is_rejected_by_field(limit: dict[str, Any], field: str) -> None:
    with pytest.raises(BadEntry) as error:
        stored(limit)
    assert error.value.field == f"Limits[0].{field}"
