"""Prints untrusted text. Control characters are escaped, so that it cannot control the terminal or forge a line."""

import re
import sys
from collections.abc import Callable
from contextlib import suppress

from proxy.logs import journal

# C0 and C1 controls, line and paragraph separators, bidirectional overrides, and lone surrogates.
_CONTROL = "\x00-\x08\x0b-\x1f\x7f-\x9f\u2028\u2029\u202a-\u202e\u2066-\u2069\ud800-\udfff"
_IN_TEXT = f"[{_CONTROL}]"
_IN_LINE = f"[{_CONTROL}\t\n]"
_PRIORITIES = {"Error": journal.ERROR, "Warning": journal.WARNING}
"""By the label with which a diagnostic starts."""


def one_line(value: object) -> str:
    r"""Return a text as one line: line breaks and other control characters become ``\n``, ``\x1b`` and the like."""
    return _escape_all(_IN_LINE, str(value))


def escape_controls(value: object) -> str:
    """Return text with control characters escaped, except line breaks and tabs."""
    return _escape_all(_IN_TEXT, str(value).replace("\r\n", "\n"))


def _escape_all(pattern: str, text: str) -> str:
    if text.isprintable():  # so most commands never compile the patterns, which takes a millisecond
        return text
    return re.sub(pattern, _escape, text)


def _escape(match: re.Match[str]) -> str:
    """It imports no codec, which would need a file descriptor."""
    return repr(match[0])[1:-1]


def unicode_escaped(text: str) -> str:
    """Escape control characters other than tabs and line feeds, as quoted strings of JSON, HCL and YAML do."""
    return re.sub(_IN_TEXT, lambda match: f"\\u{ord(match[0]):04x}", text)


_format_note: Callable[[object], str] = escape_controls


def format_notes(formatter: Callable[[object], str]) -> None:
    """Set the format of this process's diagnostics. ``formatter`` must escape control characters."""
    global _format_note
    _format_note = formatter


def note_format() -> Callable[[object], str]:
    """Return what `format_notes` has set."""
    return _format_note


def note(text: object) -> None:
    """Print a diagnostic to stderr, ignoring write errors."""
    lines = _format_note(text)
    if journal.is_journal():
        lines = journal.with_priority(lines, _PRIORITIES.get(str(text).partition(":")[0], journal.INFO))
    with suppress(OSError):
        print(f"{lines}\n", end="", file=sys.stderr, flush=True)


def print_status(text: str) -> None:
    """Print to stdout, and flush so that a pipe's reader sees it at once."""
    print(_format_note(text), flush=True)
