"""Runs an async test on each event loop that Lictor supports.

The loops differ in when they first read a connection, and in their clocks.
"""

import asyncio
import inspect
from collections.abc import Callable, Coroutine, Iterable
from typing import Any

import pytest
import uvloop

from proxy.net.event_loop import SidecarLoop

LOOPS: dict[str, Callable[[], asyncio.AbstractEventLoop]] = {
    "asyncio": asyncio.new_event_loop,
    "uvloop": uvloop.new_event_loop,
    "sidecar": SidecarLoop,
}
"""The first two are a node's."""

AsyncTest = Callable[..., Coroutine[Any, Any, None]]


def both_loops(test: AsyncTest) -> Callable[..., None]:
    """Wrap an async test so that it runs on both asyncio's loop and uvloop."""
    return _on(("asyncio", "uvloop"), test)


def all_loops(test: AsyncTest) -> Callable[..., None]:
    """Wrap an async test so that it runs on asyncio's loop, uvloop and the sidecar's own loop."""
    return _on(LOOPS, test)


def _on(loops: Iterable[str], test: AsyncTest) -> Callable[..., None]:
    signature = inspect.signature(test)

    def run(loop_name: str, **arguments: Any) -> None:
        with asyncio.Runner(loop_factory=LOOPS[loop_name]) as runner:
            runner.run(test(**arguments))

    run.__name__, run.__doc__, run.__module__ = test.__name__, test.__doc__, test.__module__
    run.pytestmark = list(getattr(test, "pytestmark", []))  # type: ignore[attr-defined]
    first = inspect.Parameter("loop_name", inspect.Parameter.POSITIONAL_OR_KEYWORD)
    run.__signature__ = inspect.Signature([first, *signature.parameters.values()])  # type: ignore[attr-defined]
    parametrized: Callable[..., None] = pytest.mark.parametrize("loop_name", list(loops))(run)
    return parametrized
