"""The fast path of name validation accepts nothing that the full rule rejects."""

import sys

import pytest

from raftstate.state import names
from raftstate.state.names import NAME_MAX, is_text, require_description, require_text
from raftstate.state.refusal import Refused


def test_no_control_character_passes_the_fast_path() -> None:
    every = [chr(code) for code in range(sys.maxunicode + 1)]
    short = [one for one in every if is_text(one)]
    assert len(short) == 95  # printable ASCII, whatever Python's Unicode tables say of the rest
    assert not [one for one in short if names._CONTROL.search(one)]


def test_non_ascii_text_is_checked_by_the_full_rule() -> None:
    require_text("größe", "tag")
    require_text("x" * NAME_MAX, "tag")
    for bad in ("a\x00", "a\x7f", "a\x85", "a\u2028", "a\u202e", "x" * (NAME_MAX + 1), "ü" * (NAME_MAX + 1)):
        assert not is_text(bad)
        with pytest.raises(Refused, match=r"^tag "):
            require_text(bad, "tag")


def test_a_description_may_have_several_lines() -> None:
    require_description("who:\tops\r\nwhy: a test\n", "Description", 40)
    for bad in ("a\x1b[2J", "a\x00", "x" * 41):
        with pytest.raises(Refused, match=r"^Description "):
            require_description(bad, "Description", 40)
