"""The manual lists the deliberate differences from Consul, and the changelog those from the last release."""

from cli.compiled import ROOT
from tests.support.consul.differential.deliberate import DELIBERATE
from tests.support.consul.differential.intended import INTENDED
from tests.support.consul.differential.manual import PAGE, page
from tests.support.consul.differential.old_consul import ONLY_IN_OLD_CONSUL
from tests.support.consul.differential.planted import IN_DELIBERATE, IN_INTENDED, IN_OLD_CONSUL


def test_the_page_is_current() -> None:
    assert PAGE.read_text() == page(), "run python -m tests.support.consul.differential.manual"


def test_the_changelog_has_each_intended_change() -> None:
    newest = " ".join((ROOT / "CHANGELOG.md").read_text().split("\n## ")[1].split())
    assert [row.text for row in INTENDED if row.text not in newest] == []


def test_each_rule_has_a_planted_fault() -> None:
    for table, cases in ((DELIBERATE, IN_DELIBERATE), (ONLY_IN_OLD_CONSUL, IN_OLD_CONSUL), (INTENDED, IN_INTENDED)):
        texts = {row.text for row in table if row.rule is not None}
        matches = [[text for text in texts if text.startswith(case.row)] for case in cases]
        assert [case.row for case, found in zip(cases, matches, strict=True) if len(found) != 1] == []
        assert texts - {found[0] for found in matches} == set()
