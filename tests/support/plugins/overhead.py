"""A pytest plugin that keeps a run's CPU time for the tests themselves.

Every worker collects the whole suite. Without this plugin, each would compile all of it in a fresh clone, and the
garbage collector would visit the resulting millions of objects again and again.
"""

import fcntl
import gc
from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

ALLOCATIONS_PER_COLLECTION = 20_000


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Hide modules and test items from the garbage collector, since they live until the end."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(ALLOCATIONS_PER_COLLECTION)
        gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_make_collect_report(collector: pytest.Collector) -> Generator[None, object, object]:
    """The first worker to reach a file compiles it and its imports, and the others load the cached bytecode."""
    with _taking_turns(collector.path):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_collection_modifyitems() -> Generator[None, object, object]:
    """In this hook, Hypothesis parses every imported module for constants, and caches them on disk."""
    with _taking_turns(Path(__file__)):
        return (yield)


@contextmanager
def _taking_turns(path: Path) -> Iterator[None]:
    """Hold a lock on a file. Directories need none."""
    if path.is_dir():
        yield
        return
    with path.open("rb") as file:
        with suppress(OSError):  # NFS locks only files that are open for writing
            fcntl.flock(file, fcntl.LOCK_EX)
        yield
