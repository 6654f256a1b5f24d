"""The documentation: links resolve, and the files, commands and metrics that it names exist."""

import re
import shlex
from functools import cache
from pathlib import Path

import pytest

from cli.command_table import TOP_LEVEL_COMMANDS, load
from cli.errors import UsageError
from cli.main import ALIASES, find
from cli.terminal.flags import HelpRequested
from proxy.clusters import settings as upstream_settings
from tests.support.manual import DOCS, ROOT

PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("tests/*/README.md"), *(ROOT / "docs").rglob("*.md")])
FENCE = re.compile(r"^(```|~~~).*?^\1$", re.MULTILINE | re.DOTALL)
LINK = re.compile(r"!?\[[^\]]*\]\(([^)\s]+)\)")
CODE_SPAN = re.compile(r"`([^`\n]+)`")
CITED_PAGE = re.compile(r"(docs/[\w/-]+\.md)(?:#([\w-]+))?")
NAMED_FILE = re.compile(r"(?:cli|node|proxy|raftstate|tests|benchmarks|examples|docs|packaging)/[\w./*-]*")


@cache
def _anchors(page: Path) -> set[str]:
    """Return the anchors that GitHub makes of a page's headings."""
    titles = re.findall(r"^#+ (.+)$", FENCE.sub("", page.read_text()), re.MULTILINE)
    plain = (re.sub(r"\[([^\]]*)\]\([^)]*\)", r"\1", title) for title in titles)
    return {re.sub(r"[^\w\- ]", "", title.strip().lower()).replace(" ", "-") for title in plain}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_resolve(page: Path) -> None:
    broken = []
    for target in LINK.findall(FENCE.sub("", page.read_text())):
        if "://" in target or target.startswith("mailto:"):
            continue
        path, _, anchor = target.partition("#")
        there = (page.parent / path).resolve() if path else page
        if not there.exists() or (anchor and anchor not in _anchors(there)):
            broken.append(target)
    assert broken == []


def test_the_sections_that_messages_and_examples_cite_exist() -> None:
    patterns = (
        "cli/**/*.py",
        "node/**/*.py",
        "node/**/*.js",
        "proxy/**/*.py",
        "raftstate/**/*.py",
        "examples/**/*.y*ml",
    )
    sources = (path for pattern in patterns for path in ROOT.glob(pattern))
    cited = {citation for path in sources for citation in CITED_PAGE.findall(path.read_text())}
    assert ("docs/tasks/acl.md", "recover-access") in cited
    assert {page for page, _ in cited if not (ROOT / page).is_file()} == set()
    assert {(page, anchor) for page, anchor in cited if anchor and anchor not in _anchors(ROOT / page)} == set()


def test_the_index_names_every_page() -> None:
    index = ROOT / "docs" / "README.md"
    linked = {(index.parent / link.partition("#")[0]).resolve() for link in LINK.findall(index.read_text())}
    assert {page for page in PAGES if page.is_relative_to(index.parent)} - linked - {index} == set()


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_named_files_exist(page: Path) -> None:
    """Folders, files and patterns of files, in code spans of documents."""
    named = {name.rstrip(".") for span in CODE_SPAN.findall(page.read_text()) for name in NAMED_FILE.findall(span)}
    assert [name for name in sorted(named) if not any(ROOT.glob(name.rstrip("/")))] == []


def _commands(text: str) -> set[str]:
    """Return the command lines of ``lictor`` that a page shows, in code spans and in blocks."""
    found = set()
    lines = [span for span in CODE_SPAN.findall(FENCE.sub("", text)) if span.startswith("lictor ")]
    lines += [line.strip() for line in re.findall(r"^(?: {3}|(?=lictor )).*$", text, re.MULTILINE)]
    for line in lines:
        for part in re.split(r"&& |\$\(|\) |; | \| ", line.partition("  #")[0]):
            command = re.sub(r"^(?:sudo |-u \w+ |\.venv/bin/|[A-Z_]+=\S+ )+", "", part.strip())
            if command.startswith("lictor ") and "|" not in command:
                found.add(command)
    return found


def _problem(line: str) -> str | None:
    """Return what is wrong with a command's name and flags, or None. Values are placeholders as often as not."""
    words = shlex.split(re.sub(r"[\[\]]", "", line))[1:]
    word = ALIASES.get(words[0], words[0])
    if word.isupper() or word.startswith("-") or word == "…":
        return None  # `lictor COMMAND -help`
    if word not in TOP_LEVEL_COMMANDS:
        return "no such command"
    try:
        commands = load(word)
        name, left = find(commands, word, words[1:])
    except HelpRequested:
        return None
    except UsageError as error:
        return str(error)
    known = {"help", *(spelling for flag in commands[name].flags for spelling in (flag.name, *flag.aliases))}
    ours = left[: left.index("--")] if "--" in left else left
    typed = [word.lstrip("-").partition("=")[0] for word in ours if re.match("--?[a-z]", word)]
    return next((f"{name} has no flag -{flag}" for flag in typed if flag not in known), None)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_commands_and_flags_exist(page: Path) -> None:
    problems = {line: problem for line in _commands(page.read_text()) if (problem := _problem(line)) is not None}
    assert problems == {}


def test_every_upstream_setting_is_documented() -> None:
    first_cells = re.findall(r"^\| ([^|]+)", (DOCS / "reference/traffic-management.md").read_text(), re.MULTILINE)
    assert upstream_settings._KNOWN - {"protocol"} <= set(CODE_SPAN.findall(" ".join(first_cells)))


def test_named_metrics_exist() -> None:
    metric = re.compile(r"\blictor_[a-z][a-z_]+")
    declared = set(metric.findall((DOCS / "reference/metrics.md").read_text()))
    assert {name for page in PAGES for name in metric.findall(page.read_text())} <= declared
