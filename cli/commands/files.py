"""Files that users write: text, and objects in JSON or HCL."""

from __future__ import annotations

import os
import sys
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path
from typing import Any

from cli.errors import UsageError
from node.host.text_files import NotText, decode_text
from raftstate.model.input_warnings import warn

BYTES_MAX = 16 << 20
HCL, YAML, JSON = "hcl", "yaml", "json"

EDITORS_LOCK = ".#"
"""Begins the name of the link to nothing by which Emacs marks a file that is being edited."""


def files_in(directory: Path, endings: Collection[str]) -> list[Path]:
    """Return a directory's files with these endings, all if none is given, in the order of their names.

    A link to a file that is missing, or that cannot be looked at, is among them: reading it says what is wrong.
    Raises :class:`UsageError` for a directory that cannot be read.
    """
    return [file for file in _entries(directory) if not endings or file.suffix in endings]


def left_out(directory: Path, endings: Collection[str]) -> list[Path]:
    """Return a directory's other files: those that `files_in` leaves out for their endings."""
    return [file for file in _entries(directory) if endings and file.suffix not in endings]


def _entries(directory: Path) -> list[Path]:
    try:
        found = sorted(directory.iterdir())
    except OSError as error:
        raise UsageError(f"can't read {directory}: {error.strerror}") from None
    return [
        one
        for one in found
        if not one.name.startswith(EDITORS_LOCK) and (os.path.isfile(one) or not os.path.exists(one))
    ]


def files_of(paths: Iterable[str], endings: Collection[str]) -> Iterator[str]:
    """Yield the paths, and in place of a directory its files. Raises :class:`UsageError` for one without any."""
    for path in paths:
        if path == "-" or not os.path.isdir(path):
            yield path
            continue
        found = files_in(Path(path), endings)
        if not found:
            raise UsageError(f"{path} has no file that ends in {', '.join(endings)}")
        yield from map(str, found)


def read_bytes(source: str, bytes_max: int = BYTES_MAX) -> bytes:
    """Return a file's content, or stdin's for ``-``. Raises :class:`UsageError`."""
    try:
        if source == "-":
            data = sys.stdin.buffer.read(bytes_max + 1)
        else:
            with Path(source).open("rb") as file:
                data = file.read(bytes_max + 1)
    except (OSError, ValueError) as error:
        raise UsageError(f"can't read {source}: {getattr(error, 'strerror', None) or error}") from None
    if len(data) > bytes_max:
        raise UsageError(f"{named(source)} is longer than {bytes_max >> 20} MiB")
    return data


def read_text(source: str, bytes_max: int = BYTES_MAX) -> str:
    """Return the text of a file, or of stdin for ``-``. Raises :class:`UsageError`."""
    try:
        return decode_text(read_bytes(source, bytes_max))
    except NotText as error:
        raise UsageError(f"{named(source)} cannot be read: {error}") from None


def text_of(given: str, *, if_empty: str = "") -> str:
    """Return a text as it was typed, that of a file for ``@FILE``, or that of stdin for ``-``.

    An empty file raises :class:`UsageError`, unless ``if_empty`` describes its effect for a warning.
    """
    if given != "-" and not given.startswith("@"):
        return given
    source = given.removeprefix("@")
    text = read_text(source)
    if not text.strip():
        if not if_empty:
            raise UsageError(f"{named(source)} is empty")
        warn(f"{named(source)} is empty: {if_empty}")
    return text


def read_object(source: str, what: str, *, may_be_empty: bool = False) -> dict[str, Any]:
    """Read a file, or stdin for ``-``, that holds one object in JSON or HCL; ``what`` says what it should be.

    An empty one is an error, as a full disk or a failed export leaves it, unless it ``may_be_empty``.
    """
    return object_in(read_text(source), named(source), what, may_be_empty=may_be_empty)


def object_in(text: str, name: str, what: str, *, may_be_empty: bool = False) -> dict[str, Any]:
    """Return the object that a file's text holds; see `read_object`."""
    value = parsed(text, JSON if first_line(text).startswith(("{", "[")) else HCL, name)
    if not isinstance(value, dict):
        raise UsageError(f"{name} must hold {what}")
    if not value and not may_be_empty:
        raise UsageError(f"{name} is empty: it must hold {what}")
    return value


def first_line(text: str) -> str:
    """Return the first line that is neither empty nor a comment."""
    lines = (line.lstrip() for line in text.splitlines())
    return next((line for line in lines if line and not line.startswith(("#", "//"))), "")


def parsed(text: str, kind: str, name: str) -> Any:
    """Return the value of a text in ``JSON`` or ``HCL``. Raises :class:`UsageError`, which names the place."""
    from cli.commands.hcl_entry import entry_of
    from node.input.json_text import BadText, parse_json
    from raftstate.acl.hcl import BadSyntax

    try:
        return entry_of(text) if kind == HCL else parse_json(text)
    except BadSyntax as error:
        raise UsageError(f"{name} is no HCL that can be read: {error}") from None
    except BadText as error:
        raise UsageError(f"{name} is {'not JSON: ' + str(error) if text.strip() else 'empty'}") from None


def lower_keys(value: dict[str, Any], name: str) -> dict[str, Any]:
    """Return an object's fields by their names in lower case. Raises :class:`UsageError` where two conflict."""
    found: dict[str, Any] = {}
    for key, inner in value.items():
        if found.get(key.lower(), inner) != inner:
            raise UsageError(f"{name}: {key} is given twice, in other letters")
        found[key.lower()] = inner
    return found


def named(source: str) -> str:
    """Return how an error calls a source."""
    return "stdin" if source == "-" else source
