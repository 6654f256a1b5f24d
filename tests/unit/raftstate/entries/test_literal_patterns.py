"""A path that looks like another product's pattern gets a warning with the right spelling."""

import pytest

from node.config.input.config_entries import stored_entry
from raftstate.entries.literal_patterns import literal_pattern
from raftstate.model.rows.intention import HTTPMatch, Intention, Permission
from raftstate.model.values.input_warnings import WarningsTo
from tests.support.diagnosis.evidence import diagnose


@pytest.mark.parametrize(
    ("field", "value", "spelling", "has_star"),
    [
        ("PathPrefix", "/admin/*", "prefix '/admin/'", True),
        ("PathExact", "/admin/**", "prefix '/admin/'", True),
        ("PathExact", "/a.b/*/edit", r"regex '/a\.b/[^/]+/edit'", True),
        ("PathExact", "/files/**/*.php", r"regex '/files/.*/[^/]+\.php'", True),
        ("PathExact", "/admin/{id}", "regex '/admin/[^/]+'", False),
        ("PathExact", "/admin/{path...}", "regex '/admin/.*'", False),
        ("PathPrefix", "/admin/:id/", "regex '/admin/[^/]+/.*'", False),
        ("PathRegex", "/admin/*", "'/admin/.*'", True),
        ("PathRegex", r"^\/admin\/*$", r"'^\/admin\/.*$'", True),
        ("PathRegex", "/admin*", "'/admin.*'", True),
        ("PathRegex", "/(a|b)/*/edit", "'/(a|b)/.*/edit'", True),
        ("PathRegex", "/admin/{id}", "'/admin/[^/]+'", False),
        ("PathRegex", "/admin/:id", "'/admin/[^/]+'", False),
        ("PathRegex", "^/admin/", "'/admin/.*'", False),
        ("PathRegex", "^/v[0-9]+/admin", "'/v[0-9]+/admin.*'", False),
        ("PathRegex", "/admin/", "'/admin/.*'", False),
    ],
)
def test_the_right_spelling_is_named(field: str, value: str, spelling: str, has_star: bool) -> None:
    pattern = literal_pattern(field, value)
    assert pattern is not None
    assert (spelling in pattern.text, pattern.has_star) == (True, has_star), pattern.text


@pytest.mark.parametrize(
    "regex",
    [
        "/admin/.*", r"/admin/\*", "/admin/[*]", "/admin/[^/]*", r"/orders/\d*", r"/a/\w*/b", "/admin(/.*)*",
        "^/admin/$", "^/admin/.*", r"^/a/\d", "/[0-9a-f]{40}", "/a{2,}", r"/\p{Greek}*", r"/\pL*", r"/\{id\}",
        "/orders/[0-9]+/", r"\Q/a/*\E", "/[[:alpha:]/*]+", "/*admin.*", "/(?:a|b)", "/",
    ],
)  # fmt: skip
def test_a_correct_regex_is_left_alone(regex: str) -> None:
    assert literal_pattern("PathRegex", regex) is None


@pytest.mark.parametrize("path", ["/admin/", "/v1/books:search", "/a/%2A", "/a/{}", "/v2/sha256:0a"])
def test_an_ordinary_path_is_left_alone(path: str) -> None:
    assert literal_pattern("PathExact", path) is None


MATCH = {"Match": {"HTTP": {"PathPrefix": "/cart/*"}}}


@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        ("service-router", {"routes": [{"match": {"http": {"path_prefix": "/cart/*"}}}]}),
        ("http-route", {"Rules": [{"Matches": [{"Path": {"Match": "prefix", "Value": "/cart/*"}}]}]}),
        ("request-limits", {"Limits": [MATCH | {"RequestsPerSecond": 1}]}),
        ("service-intentions", {"Sources": [{"Name": "web", "Permissions": [MATCH["Match"] | {"Action": "allow"}]}]}),
    ],
)
def test_each_kind_with_paths_warns_once(kind: str, fields: dict[str, object]) -> None:
    warnings: list[str] = []
    with WarningsTo(warnings.append):
        stored_entry({"Kind": kind, "Name": "api", **fields})
    (text,) = warnings
    assert "matches * literally, not as a wildcard: use the prefix '/cart/'" in text


@pytest.mark.parametrize(("action", "is_reported"), [("deny", True), ("allow", False)])
def test_the_diagnosis_names_a_stored_denial_with_a_star(action: str, is_reported: bool) -> None:
    permissions = (Permission(action, HTTPMatch(path_prefix="/admin/*")),)
    row = Intention(source_name="web", destination_name="api", permissions=permissions)
    assert ("denial-has-star" in str(diagnose(intentions=(row,)).findings)) == is_reported
