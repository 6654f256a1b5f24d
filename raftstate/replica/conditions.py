"""Conditions on a replica's state that tasks wait for."""

import asyncio
from collections.abc import Callable

from raftstate.errors import NoQuorum, RaftError


class Conditions:
    """Tasks that wait until a predicate holds. `check` runs after each change of the state."""

    def __init__(self) -> None:
        self._waiting: list[tuple[Callable[[], bool], asyncio.Future[None]]] = []

    async def until(self, predicate: Callable[[], bool], timeout_s: float) -> None:
        """Return while `predicate` holds. Raises NoQuorum after `timeout_s`, or the error passed to `fail`."""
        if predicate():
            return
        try:
            async with asyncio.timeout(timeout_s):
                while not predicate():  # the state can change again between `check` and this task's turn
                    future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
                    self._waiting.append((predicate, future))
                    await future
        except TimeoutError:
            raise NoQuorum(
                f"timed out after {timeout_s:g} s waiting for the cluster's state: see `lictor status`"
            ) from None

    def check(self) -> None:
        """Wake the tasks whose predicate holds now."""
        if not self._waiting:
            return
        waiting, self._waiting = self._waiting, []
        for predicate, future in waiting:
            if future.done():
                continue
            if predicate():
                future.set_result(None)
            else:
                self._waiting.append((predicate, future))

    def fail(self, error: RaftError) -> None:
        """Raise `error` in every task that waits."""
        waiting, self._waiting = self._waiting, []
        for _, future in waiting:
            if not future.done():
                future.set_exception(error)
