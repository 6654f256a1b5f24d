"""Nothing new declares a feature level that is released, because servers of that release could not apply it."""

import re

import pytest

from cli.compiled import ROOT
from node.version import LICTOR_VERSION
from raftstate.model import levels
from raftstate.model.levels import LEVEL, OLDEST_LEVEL
from raftstate.state import families
from raftstate.state.store import Store
from tests.support.nodes.released import PREVIOUS
from tests.support.state.declared_levels import (
    current_problems,
    declarations,
    problems,
    released_level,
    sources,
    unfixed_levels,
)

pytestmark = pytest.mark.quick

DECLARATION = r"""(?x:
    since_level\b[^=\n]*=\ (?:.*,\ )?
    | field_levels\b[^=\n]*=\ \{[^}]*
    | (?:Since|RequiredLevel)\(\s*
    | (?:Declared|Kind)\(.*\blevel=
    | ^\ +level=(?=.*,$)
)"""
"""What comes before the level in a declaration."""
MACHINERY = ("raftstate/model/levels.py", "raftstate/state/levels.py")
"""The modules that compute with levels, and declare nothing."""


def test_nothing_new_declares_a_released_level() -> None:
    assert current_problems() == [], "after a rename, also edit tests/data/feature-levels.json"


def test_this_release_has_a_level_of_its_own() -> None:
    assert (PREVIOUS.level, PREVIOUS.level + 1) == (OLDEST_LEVEL, LEVEL)


def test_no_declaration_moves_with_the_release() -> None:
    found = [f"{path}: {code}" for path, text in sources() if path not in MACHINERY for code in unfixed_levels(text)]
    assert found == [], f"write the number {LEVEL}"


@pytest.mark.parametrize(
    ("code", "is_rejected"),
    [
        ('class A:\n    a: Annotated[int, Declared("A", level=LEVEL)] = 0', True),
        ('class A:\n    a: Annotated[int, Declared(\n        "A", ALL, LEVEL\n    )] = 0', True),
        ('class A:\n    field_levels = dict.fromkeys(("a", "b"), levels.LEVEL)', True),
        ("PEER_LEVEL = OLDEST_LEVEL + 1", True),
        ('def kind():\n    return Kind("a", level=LEVEL)', True),
        ('def needed_level(self):\n    return RequiredLevel(PEER_LEVEL, "a")', True),
        ('def needed_level(self):\n    return RequiredLevel(level=11, feature="a")', True),
        ('def needed_level(self):\n    return RequiredLevel(12, "a")', False),
        ("def is_new(level=LEVEL):\n    return Heartbeat(level=LEVEL)", False),
        ("LEVEL = 4\nPEER_LEVEL = 12", False),
    ],
)
def test_which_spellings_of_a_level_are_rejected(code: str, is_rejected: bool) -> None:
    assert any(unfixed_levels(code)) == is_rejected


def test_every_table_is_recorded() -> None:
    assert {f"table {table.name}" for table in Store(families.family_tables()).tables()} <= declarations().keys()


def test_no_example_has_a_level_that_could_go_stale() -> None:
    pages = (ROOT / "CONTRIBUTING.md", *(ROOT / "docs" / "design").glob("*.md"))
    for text in (levels.__doc__, *(page.read_text() for page in pages)):
        assert re.findall(rf"{DECLARATION}(?:\d+|LEVEL)\b", text, re.MULTILINE) == []


def test_a_level_is_released_once_the_changelog_dates_it() -> None:
    assert released_level(f"# Changelog\n\n## {LICTOR_VERSION} (unreleased)\n") == LEVEL - 1
    assert released_level(f"# Changelog\n\n## {LICTOR_VERSION} (2030-01-01)\n") == LEVEL
    assert released_level(f"# Changelog\n\n## {LICTOR_VERSION} - 2030-01-01\n") == LEVEL


@pytest.mark.parametrize(
    ("recorded", "declared", "released", "is_rejected"),
    [
        (None, LEVEL, LEVEL - 1, False),
        (None, LEVEL - 1, LEVEL - 1, True),
        (None, 0, LEVEL - 1, True),
        (None, LEVEL + 1, LEVEL - 1, True),
        (None, LEVEL, LEVEL, True),
        (LEVEL, LEVEL, LEVEL, False),
        (LEVEL, LEVEL - 1, LEVEL - 1, True),
        (LEVEL - 1, LEVEL, LEVEL - 1, True),
        (OLDEST_LEVEL, 0, LEVEL - 1, False),
        (LEVEL, 0, LEVEL, True),
    ],
)
def test_which_declarations_are_rejected(recorded, declared, released, is_rejected) -> None:
    record = {} if recorded is None else {"field": recorded}
    assert any(problems(record, {"field": declared}, released)) == is_rejected
