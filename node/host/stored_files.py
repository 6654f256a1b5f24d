"""Reads the files that Lictor has saved, and names those that are damaged. All readers block on the disk.

``advice`` tells the user what to do about a damaged file, and what that loses.
"""

import logging
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path
from typing import TypeForm

import msgspec

from node.errors import NodeError
from raftstate.user_errors import UserFacingError

log = logging.getLogger("lictor.node")


class Unreadable(NodeError, UserFacingError):
    """A file exists but cannot be read. Its content must not be lost, so the node or the command exits."""

    code = "unreadable"

    def __init__(self, path: Path, error: OSError) -> None:
        super().__init__(
            f"{path} cannot be read ({error.strerror}) and was left unchanged: make it readable for the user that "
            "runs Lictor, and try again"
        )


class Damaged(NodeError, UserFacingError):
    """A file does not have the content that Lictor saves in it."""

    def __init__(self, path: Path, problem: str, advice: str) -> None:
        super().__init__(f"{path} is damaged ({problem}). {advice}")
        self.problem = problem


def decode_stored[T](path: Path, data: bytes, decode: Callable[[bytes], T], advice: str) -> T:
    """Decode a file's content. ``decode`` raises ValueError for a value that it rejects. Raises Damaged."""
    try:
        return decode(data)
    except (ValueError, RecursionError) as error:  # ValueError includes msgspec's errors and invalid UTF-8
        raise Damaged(path, str(error), advice) from None


def json_of[T](kind: TypeForm[T]) -> Callable[[bytes], T]:
    """Return a decoder for JSON of this type. msgspec alone would skip a field whose name is not UTF-8."""
    return lambda data: msgspec.json.decode(data.decode(), type=kind)


def read_stored[T](path: Path, decode: Callable[[bytes], T], advice: str) -> T | None:
    """Return a file's decoded content, or None if it does not exist. Raises Unreadable, Damaged."""
    try:
        data = path.read_bytes()
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        raise Unreadable(path, error) from None
    return decode_stored(path, data, decode, advice)


def read_stored_text(path: Path, advice: str) -> str:
    """Return a file's stripped text; empty if it does not exist. Raises Unreadable, Damaged."""
    return (read_stored(path, bytes.decode, advice) or "").strip()


def read_or_set_aside[T](path: Path, kind: TypeForm[T], advice: str) -> T | None:
    """Read JSON without which a node can run. A damaged file is logged and renamed. Raises Unreadable."""
    try:
        return read_stored(path, json_of(kind), f"It was renamed to .damaged. {advice}")
    except Damaged as error:
        log.warning("%s", error)
        path.rename(path.with_suffix(".damaged"))
        return None


def read_or_ignore[T](path: Path, decode: Callable[[bytes], T], advice: str = "It will be rebuilt") -> T | None:
    """Read a cache. A file that is damaged or cannot be read is logged, and counts as missing."""
    try:
        return read_stored(path, decode, advice)
    except (Unreadable, Damaged) as error:
        _warn_once(str(error))
        return None


@lru_cache(maxsize=64)
def _warn_once(text: str) -> None:
    log.warning("%s", text)
