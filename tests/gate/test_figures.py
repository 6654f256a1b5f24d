"""The figures in the documents are those of the result files, and every published benchmark can be run."""

import pytest

from benchmarks.catalog import CATALOG
from benchmarks.pages import documents
from cli.compiled import ROOT


def test_the_generated_figures_are_current() -> None:
    files = documents.render(ROOT, documents.read_results(ROOT))
    stale = [str(path.relative_to(ROOT)) for path, text in files.items() if path.read_text("utf-8") != text]
    assert stale == [], "run: python -m benchmarks.pages"


def test_every_result_belongs_to_a_published_benchmark() -> None:
    assert {path.stem for path in (ROOT / "benchmarks/results").iterdir()} == set(CATALOG)


@pytest.mark.parametrize("name", CATALOG)
def test_a_published_command_names_a_benchmark_and_its_flags(name: str) -> None:
    for module, *words in map(str.split, CATALOG[name].commands):
        source = (ROOT / "benchmarks" / f"{module.replace('.', '/')}.py").read_text("utf-8")
        assert "results.save(" in source
        if "turns.add_option(" in source:
            source += (ROOT / "benchmarks/support/turns.py").read_text("utf-8")
        flags = [word.partition("=")[0] for word in words if word.startswith("-")]
        assert [flag for flag in flags if f'add_argument("{flag}"' not in source] == []
