"""A rule that means something else in Consul is named, until it has the suggested edit."""

from typing import Any

import pytest

from cli.commands.apply.route_warnings import changed_meanings
from node.api.desired_state.rows import Row
from raftstate.entries.consul_meanings import other_meanings

INVERTED = {"Name": "x-version", "Exact": "stable", "Invert": True}
PRESENT = {"Name": "X-Version", "Present": True}
DENY_ADMIN = {"Action": "deny", "HTTP": {"PathPrefix": "/admin"}}
ALLOW_ALL = {"Action": "allow", "HTTP": {"PathPrefix": "/"}}


def router(rewrite: str = "", **match: Any) -> dict[str, Any]:
    return {"Routes": [{"Match": {"HTTP": match}, "Destination": {"PrefixRewrite": rewrite}}]}


def denying(*headers: Any) -> dict[str, Any]:
    return {"Sources": [{"Name": "web", "Permissions": [{"Action": "deny", "HTTP": {"Header": headers}}, ALLOW_ALL]}]}


@pytest.mark.parametrize(
    ("kind", "before", "advice", "after"),
    [
        ("intention", {"Permissions": [DENY_ADMIN]}, 'PathPrefix = "/"', {"Permissions": [DENY_ADMIN, ALLOW_ALL]}),
        ("service-intentions", denying(INVERTED), "Present = true", denying(INVERTED, PRESENT)),
        ("service-router", router(Header=[INVERTED]), "Present = true", router(Header=[INVERTED, PRESENT])),
        ("service-router", router(PathRegex="/a", CaseInsensitive=True), "remove it", router(PathRegex="/a")),
        ("service-router", router("/", PathPrefix="/a"), "end both", router("/", PathPrefix="/a/")),
        (
            "service-router",
            router(QueryParam=[{"Name": "q", "Exact": "a%40b"}]),
            "decode",
            router(QueryParam=[{"Name": "q", "Exact": "a@b"}]),
        ),
    ],
)
def test_the_edit_ends_the_warning(kind: str, before: dict[str, Any], advice: str, after: dict[str, Any]) -> None:
    (warning,) = changed_meanings([Row(kind, "api", before)], default_allow=True)
    assert warning.startswith(f"{kind} 'api': ")
    assert advice in warning
    assert changed_meanings([Row(kind, "api", after)], default_allow=True) == []


def test_unmatched_requests_mean_the_same_if_the_default_is_to_deny() -> None:
    assert other_meanings("intention", "web => api", {"Permissions": [DENY_ADMIN]}, default_allow=False) == []
