"""Checks that a proxy leaves nothing to the garbage collector."""

import contextlib
import gc
from collections import Counter
from collections.abc import Iterator

from tests.support.sidecars.agentless import Member

OURS = ("proxy.", "h2.", "hpack.", "httptools.")


def left_to_the_collector() -> Counter[str]:
    """Return what only the collector would have freed, by class; it is freed now."""
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        gc.collect()
    finally:
        gc.set_debug(0)
    names = [f"{type(each).__module__}.{type(each).__qualname__}" for each in gc.garbage]
    gc.garbage.clear()
    return Counter(name for name in names if name.startswith(OURS))


@contextlib.contextmanager
def nothing_left_to_the_collector() -> Iterator[None]:
    """Fail when anything of a sidecar that the body lets go of is part of a cycle."""
    gc.collect()
    gc.disable()
    try:
        yield
        left = left_to_the_collector()
        assert not left, left
    finally:
        gc.enable()


def at_rest(*members: Member) -> bool:
    """Whether nothing is under way in these sidecars."""
    return not any(member.sidecar.live_calls() for member in members)
