"""Reads a JSON list one item at a time, so that its length does not affect the memory that is needed."""

import codecs
import json
import re
from collections.abc import Iterable, Iterator
from typing import IO, Any

from node.config.input.json_text import BadText, parse_json

BLOCK_BYTES = 1 << 20
ITEM_CHARS_MAX = 32 << 20
"""Enough for the largest value that a server can be configured to store, in base64."""
_NOT_SPACE = re.compile(r"[^ \t\r\n]")
_DECODER = json.JSONDecoder()


class NotAList(BadText):
    """The text does not begin with a list."""


class NoText(BadText):
    """There is nothing but whitespace."""


def text_blocks(file: IO[bytes]) -> Iterator[str]:
    """Yield a file's text, which may be UTF-8, UTF-16 or UTF-32. Raises BadText and OSError."""
    block = file.read(BLOCK_BYTES)
    decoder = codecs.getincrementaldecoder(json.detect_encoding(block))()
    try:
        while block:
            yield decoder.decode(block)
            block = file.read(BLOCK_BYTES)
        yield decoder.decode(b"", final=True)
    except UnicodeDecodeError as error:
        byte = error.object[error.start]
        raise BadText(f"byte 0x{byte:02X} is not valid {error.encoding.upper()}: save the file as UTF-8") from None


def list_items(blocks: Iterable[str]) -> Iterator[Any]:
    """Yield the items of the list in a text. Raises BadText, possibly after the last item."""
    reader = _Reader(iter(blocks))
    if not reader.peek():
        raise NoText("it is empty")
    if not reader.accept("["):
        raise NotAList("it is not a list")
    if not reader.accept("]"):
        yield reader.value(after="[")
        while reader.accept(","):
            yield reader.value(after="[0,")
        if not reader.accept("]"):
            raise reader.error(after="[[]")
    if reader.peek():
        raise reader.error(after="[]")


class _Reader:
    """A position in a text of which only a window is in memory."""

    def __init__(self, blocks: Iterator[str]) -> None:
        self._blocks = blocks
        self._text = ""
        self._position = 0
        self._dropped_lines = 0
        self._dropped_columns = 0
        """The characters of the window's first line that are before the window."""

    def peek(self) -> str:
        """Skip whitespace, and return the next character; empty at the end."""
        while not (found := _NOT_SPACE.search(self._text, self._position)):
            self._position = len(self._text)
            if not self._read_more():
                return ""
        self._position = found.start()
        return found[0]

    def accept(self, character: str) -> bool:
        """Move past a character if it is the next one."""
        is_next = self.peek() == character
        self._position += is_next
        return is_next

    def value(self, *, after: str) -> Any:
        """Return the next value. See `error` for ``after``."""
        self.peek()
        while True:
            try:
                end = _DECODER.raw_decode(self._text, self._position)[1]
            except ValueError, RecursionError:
                end = 0
            # A number that ends near the window's end may go on in the next block, as in "1" and "e+5".
            if 0 < end < len(self._text) - 2:
                break
            if len(self._text) - self._position > ITEM_CHARS_MAX or not self._read_more():
                break
        if not end:
            raise self.error(after=after)
        start = self._position
        self._position = end
        return parse_json(self._text[start:end])

    def error(self, *, after: str) -> BadText:
        """Return what is wrong at this position. ``after`` is a short text that leaves a parser in the same state."""
        rest = self._text[self._position :]
        self._drop_consumed()
        try:
            parse_json(after + rest, self._dropped_lines, self._dropped_columns - len(after))
        except BadText as error:
            if len(rest) > ITEM_CHARS_MAX:
                return BadText(f"{error}, or an item is longer than {ITEM_CHARS_MAX >> 20} MiB")
            return error
        raise AssertionError("the parsers disagree")

    def _read_more(self) -> bool:
        block = next(self._blocks, None)
        if block is None:
            return False
        self._drop_consumed()
        self._text += block
        return True

    def _drop_consumed(self) -> None:
        line_start = self._text.rfind("\n", 0, self._position) + 1
        if line_start:
            self._dropped_lines += self._text.count("\n", 0, self._position)
            self._dropped_columns = 0
        self._dropped_columns += self._position - line_start
        self._text = self._text[self._position :]
        self._position = 0
