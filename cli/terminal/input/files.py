"""Reads input files: text, and objects in JSON or HCL."""

import os
import re
import sys
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Any

from cli.errors import UsageError
from node.host.pipes import rereadable
from node.host.text_files import NotText, decode_text
from raftstate.model.values.input_warnings import warn
from raftstate.user_errors import InvalidFile

BYTES_MAX = 16 << 20
HCL = "hcl"
YAML = "yaml"
JSON = "json"

_CLUSTER_KEY = re.compile(r"^\s*\[?\s*(cluster|nodes)\b", re.MULTILINE)
"""Matches a key that every ``cluster.toml`` has, in syntax that is neither JSON nor HCL."""

EDITOR_LOCK_PREFIX = ".#"
"""The name prefix of the dangling symlinks that Emacs uses as lock files."""


def files_in(directory: Path, suffixes: Collection[str]) -> list[Path]:
    """Return a directory's files with these extensions (all files if none is given), sorted by name.

    Dangling and inaccessible symlinks are included, so that reading them reports the problem. Raises
    :class:`UsageError` if the directory cannot be read.
    """
    return [file for file in _entries(directory) if not suffixes or file.suffix in suffixes]


def skipped_files(directory: Path, suffixes: Collection[str]) -> list[Path]:
    """Return the files that `files_in` skips because of their extension."""
    return [file for file in _entries(directory) if suffixes and file.suffix not in suffixes]


def _entries(directory: Path) -> list[Path]:
    try:
        files = sorted(directory.iterdir())
    except OSError as error:
        raise UsageError(f"cannot read {directory}: {error.strerror}") from None
    return [
        item
        for item in files
        if not item.name.startswith(EDITOR_LOCK_PREFIX) and (os.path.isfile(item) or not os.path.exists(item))
    ]


def expand_paths(paths: Iterable[str], suffixes: Collection[str]) -> Iterator[str]:
    """Yield the paths, expanding each directory to its files. Raises :class:`UsageError` if it has none."""
    for path in paths:
        if path == "-" or not os.path.isdir(path):
            yield path
            continue
        files = files_in(Path(path), suffixes)
        if not files:
            raise UsageError(f"{path} has no file that ends in {', '.join(suffixes)}")
        yield from map(str, files)


def read_bytes(source: str, bytes_max: int = BYTES_MAX) -> bytes:
    """Return a file's content, or stdin's for ``-``. Raises :class:`UsageError`."""
    try:
        if source == "-":
            data = sys.stdin.buffer.read(bytes_max + 1)
        else:
            with rereadable(source, bytes_max).open("rb") as file:
                data = file.read(bytes_max + 1)
    except (OSError, ValueError) as error:
        raise UsageError(f"cannot read {source}: {getattr(error, 'strerror', None) or error}") from None
    if len(data) > bytes_max:
        raise UsageError(f"{source_name(source)} is longer than {bytes_max >> 20} MiB")
    return data


def read_text(source: str, bytes_max: int = BYTES_MAX) -> str:
    """Return the text of a file, or of stdin for ``-``. Raises :class:`UsageError`."""
    try:
        return decode_text(read_bytes(source, bytes_max))
    except NotText as error:
        raise UsageError(f"{source_name(source)} cannot be read: {error}") from None


def resolve_text_argument(argument: str, *, if_empty: str = "") -> str:
    """Return the argument itself, a file's content for ``@FILE``, or stdin for ``-``.

    An empty file raises :class:`UsageError`. If ``if_empty`` is given, a warning with that text is printed instead.
    """
    if argument != "-" and not argument.startswith("@"):
        return argument
    source = argument.removeprefix("@")
    text = read_text(source)
    if not text.strip():
        if not if_empty:
            raise UsageError(f"{source_name(source)} is empty")
        warn(f"{source_name(source)} is empty: {if_empty}")
    return text


def read_object(source: str, what: str, *, may_be_empty: bool = False) -> dict[str, Any]:
    """Read one JSON or HCL object from a file, or from stdin for ``-``; ``what`` describes it in errors.

    An empty file, as left by a full disk or a failed export, is an error unless ``may_be_empty`` is set.
    """
    return parse_object(read_text(source), source_name(source), what, may_be_empty=may_be_empty)


def parse_object(text: str, name: str, what: str, *, may_be_empty: bool = False) -> dict[str, Any]:
    """Parse the object in a file's text; see `read_object`."""
    value = parse_text(text, JSON if first_line(text).startswith(("{", "[")) else HCL, name)
    if not isinstance(value, dict):
        raise InvalidFile(name, f"must contain {what}")
    if not value and not may_be_empty:
        raise InvalidFile(name, f"is empty: it must contain {what}")
    return value


def is_cluster_toml(text: str) -> bool:
    """Whether the text of a file without a known extension is that of a ``cluster.toml``."""
    return _CLUSTER_KEY.search(text) is not None


def first_line(text: str) -> str:
    """Return the first line that is neither empty nor a comment."""
    lines = (line.lstrip() for line in text.splitlines())
    return next((line for line in lines if line and not line.startswith(("#", "//"))), "")


def parse_text(text: str, kind: str, name: str) -> Any:
    """Parse ``JSON`` or ``HCL``. Raises :class:`UsageError` with the location of the error."""
    from cli.terminal.input.hcl_entry import hcl_to_dict
    from node.config.input.json_text import BadText, parse_json
    from raftstate.acl.hcl import BadSyntax

    try:
        return hcl_to_dict(text) if kind == HCL else parse_json(text)
    except BadSyntax as error:
        raise InvalidFile(name, f"is not valid HCL: {error}") from None
    except BadText as error:
        raise InvalidFile(name, f"is not JSON: {error}" if text.strip() else "is empty") from None


def lower_keys(value: dict[str, Any], name: str) -> dict[str, Any]:
    """Return an object's fields with lowercase names. Raises :class:`UsageError` if two names conflict."""
    result: dict[str, Any] = {}
    for key, inner in value.items():
        if result.get(key.lower(), inner) != inner:
            raise UsageError(f"{name}: {key} is given twice, differing only in case")
        result[key.lower()] = inner
    return result


def source_name(source: str) -> str:
    """Return the name of a source for error messages."""
    return "stdin" if source == "-" else source
