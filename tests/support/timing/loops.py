"""Running a test on a sidecar's event loop."""

import asyncio
import functools
import inspect
from collections.abc import Awaitable, Callable
from typing import Any

from proxy.net.event_loop import SidecarLoop
from tests.support.sidecars.agentless import Mesh


def with_mesh(test: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Pass an async test a :class:`Mesh` as ``mesh``, and run it on the sidecar's event loop."""
    signature = inspect.signature(test)

    @functools.wraps(test)
    def run(**arguments: Any) -> None:
        async def body() -> None:
            async with Mesh() as mesh:
                await test(mesh=mesh, **arguments)

        with asyncio.Runner(loop_factory=SidecarLoop) as runner:
            runner.run(body())

    others = [parameter for name, parameter in signature.parameters.items() if name != "mesh"]
    run.__signature__ = signature.replace(parameters=others)  # type: ignore[attr-defined]
    return run
