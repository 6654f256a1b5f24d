"""Reads hand-written text files, in the encodings that editors and Windows use."""

import json
from pathlib import Path

from node.host.pipes import rereadable


class NotText(ValueError):
    """The bytes are not text in an encoding that can be recognised; the message names the line."""


def decode_text(data: bytes) -> str:
    """Return a file's text with its line ends as ``\\n``. Raises NotText.

    It may be UTF-8, UTF-16 or UTF-32, with a byte order mark or without.
    """
    try:
        text = data.decode(json.detect_encoding(data))
    except UnicodeDecodeError as error:
        line = data.count(b"\n", 0, error.start) + 1
        raise NotText(
            f"line {line}: byte 0x{data[error.start]:02X} is not valid {error.encoding.upper()}: save the file as "
            "UTF-8"
        ) from None
    return text.replace("\r\n", "\n").replace("\r", "\n")


def read_text(path: str | Path) -> str:
    """Return the text of a file, see `decode_text`. Raises OSError, NotText."""
    return decode_text(rereadable(path).read_bytes())
