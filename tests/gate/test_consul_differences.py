"""The manual lists the deliberate differences from Consul, and the changelog those from the last release."""

from __future__ import annotations

from cli.compiled import ROOT
from tests.support.consul.differential.intended import INTENDED
from tests.support.consul.differential.manual import PAGE, page


def test_the_page_is_current() -> None:
    assert PAGE.read_text() == page(), "run python -m tests.support.consul.differential.manual"


def test_the_changelog_has_each_intended_change() -> None:
    newest = " ".join((ROOT / "CHANGELOG.md").read_text().split("\n## ")[1].split())
    assert [row.text for row in INTENDED if row.text not in newest] == []
