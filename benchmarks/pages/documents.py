"""Reads the published results, and puts the generated parts into the documents."""

import textwrap
from collections.abc import Mapping
from pathlib import Path

from benchmarks.catalog import CATALOG
from benchmarks.pages import summary
from benchmarks.pages.appendix import TABLES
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
    parts = {name: _section(name, result) for name, result in published.items()}
    parts["comparisons"] = summary.wins_and_losses(published)
    parts["summary"] = _bullets(summary.page_sentences(published))
    parts["precision"] = _wrapped(summary.precision(published))
    headlines = summary.headlines(published)
    parts["figures"] = f"{summary.readme_table(headlines)}\n\n{_wrapped(summary.origins(headlines))}"
    texts = {page: (root / page).read_text("utf-8") for page in (PAGE, *OTHER_PAGES.values())}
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


def _section(name: str, result: Result) -> str:
    commands = "\n".join(f"    {command}" for command in result.commands)
    tables = (markdown(table, result) for table in TABLES[name])
    return "\n\n".join([commands, *tables, _wrapped(f"*{_origin(result)}*")])


def _origin(result: Result) -> str:
    peers = ", ".join(f"{name} {version}" for name, version in result.peers.items())
    sentences = [
        f"Measured on release {result.release} ({result.date}, commit {result.commit}).",
        f"Machine: {result.machine}; {result.python}.",
        f"Peers: {peers}." if peers else "",
        f"The machine was busy: other programs used {result.other_load:g} cores." if result.was_busy else "",
    ]
    return " ".join(filter(None, sentences))


def _bullets(sentences: list[str]) -> str:
    return "\n".join(_wrapped(f"- {sentence}", indent="  ") for sentence in sentences)


def _wrapped(text: str, indent: str = "") -> str:
    return textwrap.fill(text, LINE_CHARS, subsequent_indent=indent, break_on_hyphens=False, break_long_words=False)
