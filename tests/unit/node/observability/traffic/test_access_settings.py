"""Which agents are reported for access settings that differ from the servers'."""

import pytest

from node.backend.protocol.access_settings import AccessDefaults, differences

DENY, ALLOW = AccessDefaults(True, "deny", "deny"), AccessDefaults(True, "allow", "allow")
DENYING_CLIENT, ALLOWING_CLIENT = AccessDefaults(False, "deny", "deny"), AccessDefaults(False, "allow", "allow")


@pytest.mark.parametrize(
    ("other", "expected"),
    [
        (DENY, []),
        (ALLOW, [("acl_default_policy", "allow"), ("default_intention_policy", "allow")]),
        (AccessDefaults(True, "", "deny"), [("acl_enabled", "false")]),
        (ALLOWING_CLIENT, [("default_intention_policy", "allow")]),  # it follows the servers' ACL policy
    ],
)
def test_agents_are_compared_with_the_strictest_server(
    other: AccessDefaults, expected: list[tuple[str, str]]
) -> None:
    rows = differences({"s1": DENY, "other": other, "c1": DENYING_CLIENT})
    assert [(row["Node"], row["Setting"], row["Value"]) for row in rows] == [("other", *item) for item in expected]


def test_a_stricter_client_is_reported_only_for_intentions() -> None:
    (row,) = differences({"s1": ALLOW, "c1": DENYING_CLIENT})
    assert row == {"Node": "c1", "Setting": "default_intention_policy", "Value": "deny"}


def test_nothing_is_reported_without_the_settings_of_a_server() -> None:
    assert differences({"c1": DENYING_CLIENT, "c2": ALLOWING_CLIENT}) == []
