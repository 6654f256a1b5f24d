"""Build the manual into a static site: ``python docs/site/build.py [DIRECTORY]``.

The pages are written for GitHub, so Zensical runs on an adapted copy. Files outside ``docs/`` that the manual links
to become pages too, and the navigation is read from the tables of ``docs/README.md``. Any warning fails the build.
"""

import argparse
import json
import os
import re
import shutil
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from markdown_it import MarkdownIt

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]
GITHUB = MarkdownIt("commonmark").enable("table")
CODE_OR_LINK = re.compile(r"`[^`\n]+`|(?<=\]\()(?P<path>[^)\s#:]+)(?=[#)])")
IMAGES = {".png", ".svg", ".webp"}


def navigation(index: str) -> list[Any]:
    """Return a section for each heading of the index, with the page in the first cell of each table row."""
    levels: list[list[Any]] = [[{"Home": "index.md"}]]
    for line in index.splitlines():
        if heading := re.match(r"#(#+) (.+)", line):
            del levels[len(heading[1]) :]
            section: list[Any] = []
            levels[-1].append({heading[2]: section})
            levels.append(section)
        elif row := re.match(r"\| \[([^\]]+)\]\(([^)#]+)\)", line):
            levels[-1].append({row[1].replace("`", ""): row[2]})
    return levels[0]


def python_markdown(text: str) -> str:
    """Rewrite GitHub's Markdown for Python-Markdown, which Zensical uses.

    It needs four spaces of indentation in a list item, a blank line before a list and after an item with several
    blocks, and no backslash before a pipe in a table's code span.
    """
    lines = text.splitlines()
    indents = [0] * len(lines)
    blank_before = set()
    for token in GITHUB.parse(text):
        start, end = token.map or (0, 0)
        if token.type == "list_item_open":
            for number in range(start + 1, end):
                indents[number] += 4 - len(f"{token.info}{token.markup} ")
            if not all(lines[start:end]):
                blank_before.add(end)
        elif token.type in ("bullet_list_open", "ordered_list_open", "table_open", "fence"):
            blank_before |= {start, end}
        elif token.type == "tr_open":
            lines[start] = re.sub(r"`[^`]+`", lambda span: span[0].replace(r"\|", "|"), lines[start])
    return "".join(
        "\n" * (number in blank_before and bool(line and lines[number - 1])) + " " * indents[number] + line + "\n"
        for number, line in enumerate(lines)
    )


class Pages:
    """Copies the index of a repository's manual, and everything that it links to, into a directory."""

    def __init__(self, root: Path, directory: Path) -> None:
        self._root = root
        self._directory = directory
        self._copied: set[Path] = set()

    def add(self, source: Path) -> Path:
        """Copy a file or folder, and return the copy's path. A missing one is left for Zensical to report."""
        copy = self._path_of(source)
        if source not in self._copied and source.exists():
            self._copied.add(source)
            copy.parent.mkdir(parents=True, exist_ok=True)
            if source.suffix in IMAGES:
                shutil.copyfile(source, copy)
            else:
                copy.write_text(python_markdown(self._with_links(self._markdown(source), source, copy)))
        return copy

    def _path_of(self, source: Path) -> Path:
        docs = self._root / "docs"
        path = source.relative_to(docs) if docs in source.parents else "repository" / source.relative_to(self._root)
        path = Path(*(part.lstrip(".") for part in path.parts))  # Zensical skips hidden files and folders
        if path.name == "README.md":
            path = path.with_name("index.md")
        elif path.suffix not in {".md", *IMAGES}:
            path = path.with_name(f"{path.name}-source.md")
        return self._directory / path

    def _markdown(self, source: Path) -> str:
        if source.suffix == ".md":
            return source.read_text()
        head = f"---\nsearch: {{exclude: true}}\n---\n# `{source.relative_to(self._root)}`\n\n"
        if source.is_dir():
            names = sorted(path.name for path in source.iterdir() if not path.name.startswith((".", "__")))
            return head + "".join(f"- [`{name}`]({source.name}/{name})\n" for name in names)
        return f"{head}````{source.suffix[1:]}\n{source.read_text(errors='replace')}\n````\n"

    def _with_links(self, text: str, source: Path, copy: Path) -> str:
        def relink(found: re.Match[str]) -> str:
            if not found["path"]:
                return found[0]
            return os.path.relpath(self.add(Path(os.path.normpath(source.parent / found["path"]))), copy.parent)

        lines = text.splitlines()
        prose = {n for token in GITHUB.parse(text) if token.type == "inline" and token.map for n in range(*token.map)}
        return "\n".join(CODE_OR_LINK.sub(relink, line) if n in prose else line for n, line in enumerate(lines))


def build(root: Path, directory: Path) -> int:
    """Build the manual of the repository at `root` into ``directory/html``, and return Zensical's exit code."""
    shutil.rmtree(directory / "pages", ignore_errors=True)
    index = Pages(root, directory / "pages").add(root / "docs/README.md")
    config = directory / "mkdocs.yml"
    config.write_text(f"{(HERE / 'zensical.yml').read_text()}nav: {json.dumps(navigation(index.read_text()))}\n")
    return subprocess.call([sys.executable, "-m", "zensical", "build", "--strict", "--clean"], cwd=directory)


def main() -> None:
    parser = argparse.ArgumentParser(description="Build the manual into DIRECTORY/html.")
    parser.add_argument("directory", nargs="?", type=Path, default=ROOT / "build/site", help="default: build/site")
    directory = parser.parse_args().directory.resolve()
    if find_spec("zensical") is None:
        sys.exit("Zensical is not installed. Run: pip install -c requirements.lock zensical")
    if directory.exists() and any(directory.iterdir()) and not (directory / "pages/index.md").exists():
        sys.exit(f"{directory} has other files, which the build could overwrite. Choose an empty directory.")
    if code := build(ROOT, directory):
        sys.exit(code)
    sys.stdout.write(f"To read the site, run: python3 -m http.server -b 127.0.0.1 -d {directory / 'html'}\n")


if __name__ == "__main__":
    main()
