"""Reads the published results, and puts the generated parts into the documents."""

import re
import textwrap
from collections.abc import Mapping
from pathlib import Path

from benchmarks.catalog import CATALOG
from benchmarks.pages import summary
from benchmarks.pages.appendix import TABLES
from benchmarks.pages.origins import Setup, origin_text, setup_text, usual_setup
from benchmarks.pages.tables import markdown
from benchmarks.support import results
from benchmarks.support.results import Result

LINE_CHARS = 120
PAGE = "docs/performance.md"
OTHER_PAGES = {"figures": "README.md", "fleets": "docs/design/load-balancing.md"}
"""By the name of the part that each has."""


def result_path(root: Path, name: str) -> Path:
    """Return the file of a benchmark's published result."""
    return root / "benchmarks/results" / f"{name}.json"


def read_results(root: Path) -> dict[str, Result]:
    """Return the result of each benchmark that has been published."""
    paths = {name: result_path(root, name) for name in CATALOG}
    return {name: results.read(path) for name, path in paths.items() if path.exists()}


def render(root: Path, published: Mapping[str, Result]) -> dict[Path, str]:
    """Return the content that each generated file should have. Raises MissingFigure."""
    texts = {page: (root / page).read_text("utf-8") for page in (PAGE, *OTHER_PAGES.values())}
    usual = usual_setup(published.values())
    parts = {name: _section(name, result, usual) for name, result in published.items()}
    parts["comparisons"] = summary.wins_and_losses(published, section_anchors(texts[PAGE]))
    parts["setup"] = _wrapped(setup_text(usual))
    parts["precision"] = _wrapped(summary.precision(published))
    headlines = summary.headlines(published)
    parts["figures"] = f"{summary.readme_table(headlines)}\n\n{_wrapped(summary.origins(headlines))}"
    for name, content in parts.items():
        page = OTHER_PAGES.get(name, PAGE)
        texts[page] = placed(texts[page], name, content)
    texts |= {f"docs/images/performance-{name}.svg": svg for name, svg in summary.charts(published).items()}
    return {root / page: text for page, text in texts.items()}


def write(files: Mapping[Path, str]) -> list[Path]:
    """Write the files that differ, and return their paths."""
    changed = [path for path, text in files.items() if not path.exists() or path.read_text("utf-8") != text]
    for path in changed:
        path.write_text(files[path], "utf-8")
    return changed


def placed(document: str, name: str, content: str) -> str:
    """Replace what is between a part's markers. Raises ValueError unless the document has each once, in order."""
    begins = f"<!-- {name} begins -->"
    ends = f"<!-- {name} ends -->"
    before, _, rest = document.partition(begins)
    if document.count(begins) != 1 or document.count(ends) != 1 or ends not in rest:
        raise ValueError(f"the document needs the lines {begins} and {ends}, once each, in this order")
    return f"{before}{begins}\n\n{content}\n\n{ends}{rest.partition(ends)[2]}"


def section_anchors(document: str) -> dict[str, str]:
    """Return the anchor of the heading above each generated part, by the part's name."""
    anchors = {}
    anchor = ""
    for title, part in re.findall(r"^#+ (.+)$|^<!-- (\w+) begins -->$", document, re.MULTILINE):
        if title:
            anchor = re.sub(r"[^\w -]", "", title.lower()).replace(" ", "-")
        else:
            anchors[part] = anchor
    return anchors


def _section(name: str, result: Result, usual: Setup) -> str:
    commands = "\n".join(f"    {command}" for command in result.commands)
    tables = (markdown(table, result) for table in TABLES[name])
    return "\n\n".join([commands, *tables, _wrapped(f"*{origin_text(result, usual)}*")])


def _wrapped(text: str) -> str:
    return textwrap.fill(text, LINE_CHARS, break_on_hyphens=False, break_long_words=False)
