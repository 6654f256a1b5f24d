"""The manual builds into a site in strict mode, and the site shows what GitHub shows."""

import re
from collections import Counter
from importlib.util import find_spec
from pathlib import Path

import pytest

from docs.site.build import GITHUB, ROOT, build

pytestmark = pytest.mark.external


@pytest.fixture(autouse=True)
def _zensical() -> None:
    if find_spec("zensical") is None:
        pytest.skip("Zensical is not installed: pip install -c requirements.lock zensical")


def _blocks(html: str) -> Counter[str]:
    return Counter(re.findall(r"<(li|table|tr|pre|h2|h3)[ >]", html))


def test_every_page_is_built_with_navigation_and_search(tmp_path: Path) -> None:
    assert build(ROOT, tmp_path) == 0
    home = (tmp_path / "html/index.html").read_text()
    navigation, search = home.partition("<article")[0], (tmp_path / "html/search.json").read_text()
    for page in set((ROOT / "docs").rglob("*.md")) - {ROOT / "docs/README.md"}:
        url = f"{page.relative_to(ROOT / 'docs').with_suffix('')}/".removesuffix("README/")
        assert f'{url}"' in navigation, f"{page} needs a row of its own in a table of docs/README.md"
        assert f'"{url}' in search
        article = (tmp_path / "html" / url / "index.html").read_text().partition("<article")[2]
        assert _blocks(article.partition("</article>")[0]) == _blocks(GITHUB.render(page.read_text())), page


@pytest.mark.parametrize("link", ["missing.md", "../CHANGELOG.md#missing"])
def test_a_broken_link_fails_the_build(tmp_path: Path, capfd: pytest.CaptureFixture[str], link: str) -> None:
    (tmp_path / "docs").mkdir()
    (tmp_path / "docs/README.md").write_text(f"# Manual\n\n[A link]({link})\n")
    (tmp_path / "CHANGELOG.md").write_text("# Changelog\n")
    assert build(tmp_path, tmp_path / "site") != 0
    assert "does not exist" in "".join(capfd.readouterr())
