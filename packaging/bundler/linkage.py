"""Checks that the bundle's programs and libraries need nothing from a host but an old glibc."""

import re
from collections.abc import Iterator
from pathlib import Path

from bundler import GLIBC_MINOR, run

GLIBC_LIBRARY = re.compile(r"(lib(c|m|dl|rt|util|pthread|resolv)|ld-linux[\w-]*)\.so\.\d")


def elf_files(tree: Path) -> list[Path]:
    """Return the programs and shared libraries under a directory."""
    return [path for path in tree.rglob("*") if path.is_file() and not path.is_symlink() and _is_elf(path)]


def _is_elf(path: Path) -> bool:
    with path.open("rb") as file:
        return file.read(4) == b"\x7fELF"


def check(tree: Path, readelf: Path) -> None:
    """Exit if a file would fail on a supported host, or load libraries from outside the bundle."""
    files = elf_files(tree)
    bundled = {file.name for file in files}
    found = []
    for file in files:
        headers = run(readelf, "--wide", "--dynamic", "--version-info", file, LC_ALL="C")
        found += [f"packaging: {file.relative_to(tree)} {problem}" for problem in _problems(headers, bundled)]
    if found:
        raise SystemExit("\n".join(found))


def _problems(headers: str, bundled: set[str]) -> Iterator[str]:
    for minor in re.findall(r"Name: GLIBC_2\.(\d+)", headers):
        if int(minor) > GLIBC_MINOR:
            yield f"needs glibc 2.{minor}"
    for library in re.findall(r"\(NEEDED\).*\[(.*)\]", headers):
        if library not in bundled and not GLIBC_LIBRARY.fullmatch(library):
            yield f"needs {library}, which is not bundled"
    for search_path in re.findall(r"\((?:RPATH|RUNPATH)\).*\[(.*)\]", headers):
        if not all(directory.startswith("$ORIGIN") for directory in search_path.split(":")):
            yield f"searches {search_path} for libraries"
