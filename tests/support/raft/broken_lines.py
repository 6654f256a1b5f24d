"""Breaks single lines of pysyncobj or of the Raft core in memory, to show that a test depends on them."""

import inspect
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import wraps
from types import CodeType
from typing import Any, NamedTuple

import pytest
from pysyncobj import SyncObj

from raftstate.errors import StateDiverged

TICK = SyncObj._onTick
RECEIVE = SyncObj._SyncObj__onMessageReceived


class Bug(NamedTuple):
    """A replacement of text in a method's source."""

    method: Any
    old: str
    new: str

    def plant(self) -> None:
        source = inspect.getsource(self.method)
        if self.old not in source:
            raise LookupError(f"{self.method.__qualname__} no longer has {self.old!r}")
        owner, name = self.method.__qualname__.split(".")
        module = compile(f"class {owner}:\n{source.replace(self.old, self.new)}", "<planted>", "exec")
        self.method.__code__ = _code_in(_code_in(module, owner), name)

    @contextmanager
    def planted(self) -> Iterator[None]:
        original = self.method.__code__
        self.plant()
        try:
            yield
        finally:
            self.method.__code__ = original


def _code_in(code: CodeType, name: str) -> CodeType:
    return next(item for item in code.co_consts if isinstance(item, CodeType) and item.co_name == name)


def catches(*bugs: Bug) -> Callable[..., Any]:
    """Run a test as it is, and then once with each bug, with which it must fail."""

    def decorate(test: Callable[..., None]) -> Callable[..., None]:
        @wraps(test)
        def run(**arguments: Any) -> None:
            test(**arguments)
            for bug in bugs:
                with bug.planted():
                    try:
                        test(**arguments)
                    except AssertionError, StateDiverged, pytest.fail.Exception:
                        continue
                pytest.fail(f"the test also passes with {bug.new!r} instead of {bug.old!r}")

        return run

    return decorate


COUNTS_NO_VOTE = Bug(RECEIVE, "self.__votesCount += 1", "pass")
APPENDS_NOTHING = Bug(RECEIVE, "newEntries = message.get('entries', [])", "newEntries = []")
COMMITS_NOTHING = Bug(TICK, "nextCommitIdx = commitIdx", "pass")
