"""The ``request-tests`` config entry."""

from typing import Any

import msgspec
import pytest

from node.config.input.config_entries import stored_entry
from raftstate.entries import BadEntry
from raftstate.entries.kinds.request_tests import TestsEntry as Entry
from raftstate.entries.kinds.request_tests import tests_of as read_tests
from raftstate.entries.kinds.request_tests import with_absolute_until
from raftstate.model.proxy.plan import Match
from raftstate.model.proxy.request_tests import Fault

SLOW = {"Delay": "2s"}


def stored(**fields: Any) -> dict[str, Any]:
    return stored_entry({"Kind": "request-tests", "Name": "api", **fields})[2]


def test_faults_in_common_notations() -> None:
    faults = [
        {"percent": "10", "delay": "1500ms", "callers": "web"},
        {"Percent": 0.5, "Status": 503, "Match": {"HTTP": {"PathPrefix": "/v1"}}},
    ]
    found = read_tests("api", msgspec.convert(stored(until="30m", faults=faults), Entry))
    assert found.faults == (Fault(10, 1.5, 0, ("web",)), Fault(0.5, 0.0, 503, (), Match(path_prefix="/v1")))


def test_a_duration_is_converted_to_an_end_time() -> None:
    entry = {"Until": "30m", "Faults": [SLOW]}
    assert with_absolute_until(entry, 1_000_000_000.0)["Until"] == "2001-09-09T02:16:40Z"
    assert (
        with_absolute_until({"Until": "2001-09-09T03:46:40+01:00"}, 1_000_000_000.0)["Until"]
        == "2001-09-09T02:46:40Z"
    )
    assert with_absolute_until({"Until": "2001-09-10"}, 1_000_000_000.0)["Until"] == "2001-09-11T00:00:00Z"
    found = read_tests("api", msgspec.convert(with_absolute_until(entry, 1_000_000_000.0), Entry))
    assert found.until == 1_000_001_800.0
    said = "100 % of the requests are delayed by 2s until 2001-09-09T02:16:40Z, as configured by request-tests 'api'"
    assert (found.description(1_000_001_799.0), found.description(1_000_001_800.0)) == (said, "")


@pytest.mark.parametrize(
    ("fields", "field"),
    [
        ({"Until": "1m", "Connections": [{"Action": "drop"}]}, "Connections[0].Action"),
        ({"Until": "1m", "Connections": [{"Action": "reset", "Delay": "1s"}]}, "Connections[0]"),
        ({"Faults": [SLOW]}, "Until"),
        ({"Until": "soon", "Faults": [SLOW]}, "Until"),
        ({"Until": "0s", "Faults": [SLOW]}, "Until"),
        ({"Until": "5m"}, ""),
        ({"Until": "5m", "Mirrors": [{"Percent": 5}]}, "Mirrors[0].Service"),
        ({"Until": "5m", "Mirrors": [{"Service": "b", "Percent": 101}]}, "Mirrors[0].Percent"),
        ({"Until": "5m", "Faults": [{}]}, "Faults[0]"),
        ({"Until": "5m", "Faults": [{"Percent": 0, **SLOW}]}, "Faults[0].Percent"),
        ({"Until": "5m", "Faults": [{"Delay": "6m"}]}, "Faults[0].Delay"),
        ({"Until": "5m", "Faults": [{"Status": 200}]}, "Faults[0].Status"),
        (
            {"Until": "5m", "Faults": [{**SLOW, "Match": {"HTTP": {"PathRegex": "("}}}]},
            "Faults[0].Match.HTTP.PathRegex",
        ),
    ],
)
def test_ambiguous_input_is_rejected_by_field(fields: dict[str, Any], field: str) -> None:
    with pytest.raises(BadEntry) as error:
        stored(**fields)
    assert error.value.field == field


def test_a_fault_or_mirror_cannot_last_for_months() -> None:
    with pytest.raises(ValueError, match="more than 30 days away"):
        stored(Until="1000h", Faults=[SLOW])
