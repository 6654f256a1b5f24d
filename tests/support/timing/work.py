"""Counts work as calls of Python functions, which depends neither on the machine nor on its load."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass


@dataclass
class Work:
    """``calls`` includes each step of a generator."""

    calls: int = 0


@contextmanager
def counted() -> Iterator[Work]:
    """Count what this thread does within the block."""
    work, before = Work(), sys.getprofile()

    def note(_: object, event: str, __: object) -> None:
        work.calls += event == "call"

    sys.setprofile(note)
    try:
        yield work
    finally:
        sys.setprofile(before)
