"""The manual lists the deliberate differences from Consul."""

from __future__ import annotations

from tests.support.consul.differential.manual import PAGE, page


def test_the_page_is_current() -> None:
    assert PAGE.read_text() == page(), "run python -m tests.support.consul.differential.manual"
