"""The start that all paths of a permission share."""

import pytest

from node.api.envoy.path_rules import ANY_PATH, path_rule
from raftstate.model.rows.intention import HeaderMatch, HTTPMatch


@pytest.mark.parametrize(
    ("regex", "start"),
    [
        ("/admin(/.*)?", "/admin"),
        ("^/admins?", "/admin"),
        ("/a{0,2}b", "/"),
        ("/v1/(users|keys)", "/v1/"),
        ("/admin|/keys", ""),
        (r"/a\(b|/c\)", ""),
        ("/a[(]b|/c[)]", ""),
        ("(?i)/admin", ""),
        (r".*\.php", ""),
    ],
)
def test_the_start_of_a_regular_expression(regex: str, start: str) -> None:
    assert path_rule(HTTPMatch(path_regex=regex)).start == start


def test_other_rules() -> None:
    assert path_rule(HTTPMatch(path_prefix="/caf%C3%A9")).start == "/café"
    assert path_rule(HTTPMatch(path_prefix="/a", header=(HeaderMatch(":path", suffix="x"),))) == ANY_PATH
