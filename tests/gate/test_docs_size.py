"""The manual stays short. Its total is bounded, so that moved text cannot pass for deleted text."""

from pathlib import Path

import pytest

from tests.support.manual import DOCS

PAGES = sorted(DOCS.rglob("*.md"))
PAGES_MAX = 105
WORDS_MAX = 140_000
FOLDER_WORDS_MAX = {
    ".": 12_000,
    "concepts": 8_700,
    "design": 10_500,
    "getting-started": 5_900,
    "reference": 61_500,
    "tasks": 43_500,
}
"""Their sum is above `WORDS_MAX`, so that each has some room."""
ADVICE = 'delete what no reader needs before acting; see "Documentation style" in CONTRIBUTING.md'


def _words(pages: list[Path]) -> int:
    """Count as ``wc -w`` does."""
    return sum(len(page.read_text("utf-8").split()) for page in pages)


def _folder(page: Path) -> str:
    return page.parent.relative_to(DOCS).as_posix()


def test_the_manual_has_few_pages() -> None:
    assert len(PAGES) <= PAGES_MAX, "merge pages by subject"


def test_the_manual_has_few_words() -> None:
    assert _words(PAGES) <= WORDS_MAX, ADVICE


def test_each_folder_has_a_limit() -> None:
    assert set(map(_folder, PAGES)) == set(FOLDER_WORDS_MAX)


@pytest.mark.parametrize("folder", FOLDER_WORDS_MAX)
def test_each_folder_has_few_words(folder: str) -> None:
    assert _words([page for page in PAGES if _folder(page) == folder]) <= FOLDER_WORDS_MAX[folder], ADVICE
