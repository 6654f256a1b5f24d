"""The map in ``docs/architecture.md`` covers the source. ``test_docs.py`` checks that its paths exist."""

import re

from tests.support.manual import DOCS, ROOT

MAP = (DOCS / "architecture.md").read_text().partition("\n## Map\n")[2].partition("\n## ")[0]
HELPERS = MAP.partition("### General helpers")[2].partition("\n### ")[0]
PATH = re.compile(r"`((?:cli|node|proxy|raftstate)/[^`]*)`")


def rows(text: str) -> list[list[str]]:
    """Return the cells of the table rows that name a path."""
    return [line.strip("| ").split(" | ") for line in text.splitlines() if line.startswith("|") and PATH.search(line)]


def test_each_folder_is_core_or_optional() -> None:
    subjects = rows(MAP.replace(HELPERS, ""))
    named = {ROOT / name for row in subjects for name in PATH.findall(row[-2] if row[0].isdigit() else row[1])}
    folders = {
        file.parent for package in ("node", "proxy", "raftstate") for file in ROOT.glob(f"{package}/*/**/__init__.py")
    }
    groups = {parent for folder in named for parent in folder.parents}
    assert {folder for folder in folders - groups if named.isdisjoint((folder, *folder.parents))} == set()


def test_each_general_helper_is_listed() -> None:
    modules = {f"raftstate/{file.name}" for file in ROOT.glob("raftstate/*.py")}
    assert modules - set(PATH.findall(HELPERS)) == {"raftstate/__init__.py", "raftstate/errors.py"}


def test_each_optional_subject_is_installed_where_the_map_says() -> None:
    optional = rows(MAP.partition("### Optional subjects")[2])
    assert optional
    for subject, _, files, line in optional:
        for name in PATH.findall(files):
            assert line.strip("`") in (ROOT / name).read_text(), subject
