"""The documentation: links resolve, the files, commands and metrics it names exist, and it uses standard terms."""

from __future__ import annotations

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
GENERATED = (DOCS / "reference/commands.md", DOCS / "reference/metrics.md", DOCS / "reference/findings.md")
FENCE = re.compile(r"^(```|~~~).*?^\1$", re.MULTILINE | re.DOTALL)
LINK = re.compile(r"!?\[[^\]]*\]\(([^)\s]+)\)")
CODE_SPAN = re.compile(r"`([^`\n]+)`")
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


@pytest.mark.parametrize(
    "page",
    [page for page in PAGES if page.name != "commands.md"],  # made of the declarations
    ids=lambda page: str(page.relative_to(ROOT)),
)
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


@pytest.mark.parametrize("page", sorted((DOCS / "tasks").glob("*.md")), ids=lambda page: page.name)
def test_task_pages_open_with_an_example_and_cover_troubleshooting(page: Path) -> None:
    introduction = page.read_text().partition("\n## ")[0]
    assert re.search(r"^(```|    \S)", introduction, re.MULTILINE)
    assert "troubleshooting" in _anchors(page)


SEARCH_TERMS = {
    "concepts/mtls.md": ("mTLS", "SPIFFE"),
    "concepts/service-discovery.md": ("service discovery", "health checks", "DNS"),
    "concepts/sidecars.md": ("graceful shutdown",),
    "getting-started/migrate-from-consul.md": ("migrate",),
    "reference/limitations.md": ("namespaces", "Kubernetes"),
    "tasks/automatic-https.md": ("automatic HTTPS", "ACME", "Let's Encrypt"),
    "tasks/backup-and-restore.md": ("backup", "disaster recovery"),
    "tasks/circuit-breaking.md": ("circuit breaking", "retries", "outlier detection"),
    "tasks/egress.md": ("egress", "external service", "TLS origination"),
    "tasks/ingress.md": ("ingress", "API gateway", "TLS termination", "wildcard", "CORS"),
    "tasks/jwt.md": ("JWT", "JWKS"),
    "tasks/rate-limiting.md": ("rate limiting",),
    "tasks/rolling-upgrade.md": ("rolling upgrade", "rollback", "downtime"),
    "tasks/traffic-routing.md": ("canary", "failover"),
    "tasks/transparent-proxy.md": ("transparent proxy", "without root"),
    "tasks/web-ui.md": ("web UI",),
}


@pytest.mark.parametrize("page", SEARCH_TERMS)
def test_search_terms_find_their_page(page: str) -> None:
    """Each term is on its page, and next to the link to that page in the index."""
    (index_row,) = (row for row in (DOCS / "README.md").read_text().splitlines() if f"]({page}) |" in row)
    for text in (index_row, (DOCS / page).read_text()):
        assert [term for term in SEARCH_TERMS[page] if term.lower() not in text.lower()] == []


STANDARD_TERMS = {
    r"the way (in|out|back)\b": "ingress, egress, rollback",
    r"services? outside\b": "external service",
    r"under way": "in flight",
    r"(is|are) well\b(?!-)": "healthy",
    r"by (itself|themselves)": "automatically",
    r"shows? (a|its|this|no) certificate": "present",
    r"stands? in (its|the|a)\b": "appears in",
    r"in force": "applied",
    r"anew": "again",
    r"mend(s|ed)?\b": "fix",
    r"withdrawals?": "revocation, removal",
    r"the web page": "the web UI",
    r"trial calls?": "probe",
    r"normal form": "normalized",
}


@pytest.mark.parametrize(
    "page",
    [*(page for page in PAGES if page not in GENERATED), ROOT / "cluster.toml"],
    ids=lambda page: str(page.relative_to(ROOT)),
)
def test_pages_use_standard_terms(page: Path) -> None:
    prose = " ".join(CODE_SPAN.sub("", page.read_text()).split())
    found = {
        match[0]: f"write: {term}"
        for phrase, term in STANDARD_TERMS.items()
        if (match := re.search(rf"\b{phrase}", prose, re.IGNORECASE))
    }
    assert found == {}
