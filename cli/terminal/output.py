"""Command output: text, tables and JSON.

Names, notes and check output are untrusted. All output passes through this module, which escapes control characters
so that such text cannot control the terminal or forge a line.
"""

import codecs
import json
import os
import re
import stat
import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache
from typing import Any, TextIO

from proxy.logs.console import escape_controls, unicode_escaped
from proxy.logs.console import note as note
from proxy.logs.console import one_line as one_line

NAMES_SHOWN_MAX = 5
"""How many names a line lists; the rest are only counted."""
_CODES = {"green": "32", "red": "31", "yellow": "33", "bold": "1", "dim": "2", "cyan": "36"}


class Styled(str):
    """Text with a colour, bold or dim style, which is applied if the terminal supports it."""

    style: str

    def __new__(cls, text: object, style: str) -> Styled:
        """Create styled text; ``style`` is a colour, ``bold`` or ``dim``."""
        styled = super().__new__(cls, text)
        styled.style = style
        return styled


def has_colours(stream: TextIO | None = None) -> bool:
    """Whether to use colours: only on a terminal, and not if NO_COLOR (no-color.org) is set."""
    stream = stream or sys.stdout
    return stream.isatty() and not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"


def _render(part: object, stream: TextIO) -> str:
    text = escape_controls(part)
    return f"\x1b[{_CODES[part.style]}m{text}\x1b[0m" if isinstance(part, Styled) and has_colours(stream) else text


def echo(*parts: object, end: str = "\n") -> None:
    """Print parts separated by spaces, and flush so that a pipe's reader sees progress."""
    print(*(_render(part, sys.stdout) for part in parts), end=end, flush=True)


def warning_printer() -> Callable[[str], None]:
    """Return a function that prints warnings to stderr, and skips duplicates."""

    @lru_cache(maxsize=1024)
    def print_warning(text: str) -> None:
        note(f"Warning: {one_line(text)}")

    return print_warning


def as_text(value: object) -> str:
    """Return a value from the API for display: a string as it is, anything else in JSON notation."""
    return json.dumps(value, ensure_ascii=False) if isinstance(value, bool | dict | list) else str(value)


def name_list(names: Sequence[str]) -> str:
    """Return the first few names, comma-separated, and a count of the rest."""
    text = ", ".join(names[:NAMES_SHOWN_MAX])
    return text + (f" and {len(names) - NAMES_SHOWN_MAX} more" if len(names) > NAMES_SHOWN_MAX else "")


def print_table(headings: Sequence[str], rows: Iterable[Sequence[object]], *, empty: str = "") -> None:
    """Print rows in columns two spaces apart, like the Consul CLI.

    If there are no rows, `empty` goes to stderr, because a header alone does not show whether something is wrong.
    """
    cells = [[_cell(value) for value in row] for row in (headings, *rows)]
    if len(cells) == 1 and empty:
        note(empty)
    widths = [max(len(row[column]) for row in cells) for column in range(len(headings))]
    for row in cells:
        padded = (_styled_as(cell, cell.ljust(width)) for cell, width in zip(row, widths, strict=True))
        print("  ".join(_render(cell, sys.stdout) for cell in padded).rstrip())


def _cell(value: object) -> str:
    return _styled_as(value, one_line(as_text(value)))


def _styled_as(value: object, text: str) -> str:
    return Styled(text, value.style) if isinstance(value, Styled) else text


def print_json(value: Any) -> None:
    """Print a value as indented JSON; control characters that JSON allows are escaped as well."""
    print(json_for_stdout(json.dumps(value, indent=2, ensure_ascii=False)))


def json_for_stdout(text: str) -> str:
    """Return JSON that is safe to print. Unless stdout is in UTF-8, as JSON must be, it has only ASCII."""
    text = unicode_escaped(text)
    if text.isascii() or _is_stdout_utf8():
        return text
    return re.sub("[^\0-\x7f]+", lambda match: json.dumps(match[0])[1:-1], text)


def print_document(text: str, *, is_json: bool) -> None:
    """Print the text of a JSON, HCL or YAML file. A file or a pipe gets UTF-8 in every locale."""
    if is_json:
        echo(json_for_stdout(text), end="")
    elif _is_stdout_utf8() or sys.stdout.isatty():
        echo(text, end="")
    else:
        sys.stdout.flush()
        sys.stdout.buffer.write(escape_controls(text).encode())
        sys.stdout.buffer.flush()


def _is_stdout_utf8() -> bool:
    return codecs.lookup(sys.stdout.encoding or "utf-8").name == "utf-8"


def print_value(value: bytes, prefix: str = "") -> None:
    """Print a stored value and a newline: raw to a file or pipe, escaped on a terminal."""
    if sys.stdout.isatty():
        echo(prefix + value.decode("utf-8", "backslashreplace"))
    else:
        sys.stdout.flush()
        sys.stdout.buffer.write(prefix.encode() + value + b"\n")
        sys.stdout.buffer.flush()


def called_as_consul() -> bool:
    """Whether the command was run as ``consul``, through a symlink."""
    return os.path.basename(sys.argv[0]) == "consul"


def output_name() -> str:
    """Return the path of the file that stdout is redirected to; empty if it is not a regular file."""
    try:
        name = os.readlink(f"/proc/self/fd/{sys.stdout.fileno()}")
        return name if stat.S_ISREG(os.fstat(sys.stdout.fileno()).st_mode) else ""
    except OSError, ValueError:
        return ""


def make_stdout_private() -> None:
    """Before printing a secret: if stdout is a new file, make that readable only by its owner."""
    with suppress(OSError, ValueError):
        status = os.fstat(sys.stdout.fileno())
        if stat.S_ISREG(status.st_mode) and not status.st_size:
            os.fchmod(sys.stdout.fileno(), 0o600)
