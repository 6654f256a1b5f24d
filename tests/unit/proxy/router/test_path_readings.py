"""The ways in which apps interpret a path."""

import pytest

from proxy.matching.path_interpretations import decoded_path_interpretations


@pytest.mark.parametrize("ending", ["/.", "/%2e", "/x/..", "/.;", "/./.", "//."])
def test_a_trailing_dot_segment_may_leave_no_slash(ending):
    assert {"/files/a.txt", "/files/a.txt/"} <= decoded_path_interpretations("/files/a.txt" + ending)


def test_a_trailing_slash_stays():
    assert decoded_path_interpretations("/files/a.txt/") == {"/files/a.txt/"}
