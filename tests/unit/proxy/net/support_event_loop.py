"""Pairs of sockets watched by a poller."""

import asyncio
import contextlib
import socket
import threading
import time
from collections.abc import Callable, Coroutine, Iterator
from typing import Any

from proxy.net.event_loop import SidecarLoop
from proxy.net.poller import READ, Handler, Poller

GIVEN_UP_S = 10.0
"""A test's own timer, which ends such a wait too."""


PROMPT_S = 5.0
"""A test that took longer was ended by that timer only."""


def on_own_loop(test: Callable[..., Coroutine[Any, Any, None]]) -> Callable[[], None]:
    """Run an async test on a :class:`SidecarLoop` whose primary poller watches one end of a socket pair."""

    def run() -> None:
        async def bounded() -> None:
            with watched_pair() as pair:
                started = time.monotonic()
                async with asyncio.timeout(GIVEN_UP_S):
                    await test(pair)
                assert time.monotonic() - started < PROMPT_S
                assert is_primary(pair.poller)

        with asyncio.Runner(loop_factory=SidecarLoop) as runner:
            runner.run(bounded())

    run.__name__, run.__doc__ = test.__name__, test.__doc__
    return run


class Pair(Handler):
    """A watched socket, which calls ``told`` for each event, and the other end, to which a test writes."""

    def __init__(self, poller: Poller) -> None:
        self.poller = poller
        self.near, self.far = socket.socketpair()
        self.near.setblocking(False)
        self.told: Callable[[], object] = lambda: None
        self.failures: list[Exception] = []
        self.poller.add(self.near.fileno(), self, READ)

    def on_ready(self, events: int) -> None:
        with contextlib.suppress(BlockingIOError):
            self.near.recv(100)
        self.told()

    def on_failure(self, error: Exception) -> None:
        self.failures.append(error)

    def poke(self) -> None:
        self.far.send(b"x")

    def close(self) -> None:
        self.poller.remove(self.near.fileno())
        self.near.close()
        self.far.close()


@contextlib.contextmanager
def watched_pair() -> Iterator[Pair]:
    poller = Poller()
    pair = Pair(poller)
    try:
        yield pair
    finally:
        pair.close()
        poller.close()


def is_primary(poller: Poller) -> bool:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, SidecarLoop)
    return loop.wait_state.primary is poller


def from_within(pair: Pair, act: Callable[[], object]) -> None:
    """Have ``act`` called by a handler, while the loop would wait for long: a thread writes when it is asleep."""

    def told() -> None:
        pair.told = lambda: None
        act()

    pair.told = told
    thread = threading.Timer(0.05, pair.poke)
    thread.daemon = True
    thread.start()
