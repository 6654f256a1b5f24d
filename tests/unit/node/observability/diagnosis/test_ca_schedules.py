"""What ``status`` says about a CA over its lifetime."""

import pytest

from node.observability.diagnosis.evidence import Evidence
from node.observability.diagnosis.findings import NOTE, STOPPED, WARNING
from node.observability.diagnosis.rules.ca_schedules import clocks_in_the_past, rotations
from tests.support.timing.clocks import DAY_S

EXTERNAL = {"Obstacle": "an external CA signs it"}


@pytest.mark.parametrize(
    ("day", "fields", "expected"),
    [
        (5, {}, [("clock-before-ca", WARNING)]),
        (2000, {}, []),
        (2300, {}, [("ca-rotation-ahead", NOTE)]),
        (2300, EXTERNAL, []),
        (2500, EXTERNAL, [("root-expires", NOTE)]),
        (3400, EXTERNAL, [("root-expires", WARNING)]),
        (3700, {"Name": "node"}, [("node-ca-expires", STOPPED)]),
        (1000, {"PreviousExpires": 1200 * DAY_S}, [("old-ca-expires", NOTE)]),
        (1300, {"PreviousExpires": 1200 * DAY_S}, []),
    ],
)
def test_the_findings_of_a_day(day, fields, expected):
    days = {"Now": day, "Starts": 10, "RotatesAt": 2444, "Expires": 3660, "PreviousExpires": 0}
    ca = {"Name": "mesh", "Obstacle": "", "Remedy": ""} | {name: value * DAY_S for name, value in days.items()}
    evidence = Evidence(ca_schedules=[ca | fields])
    findings = [*rotations(evidence), *clocks_in_the_past(evidence)]
    assert [(item.code.id, item.severity) for item in findings] == expected
