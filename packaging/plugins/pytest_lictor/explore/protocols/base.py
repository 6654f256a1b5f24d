"""What the protocols share."""

from __future__ import annotations

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NoReturn

from pytest_lictor.explore.calls import Kind, Operation
from pytest_lictor.explore.protocols.pipe import Pipe

REPLY_WAIT_S = 2.0
"""How long a fault waits for the end of a reply. A stream may have none."""
WITHOUT_ERROR = frozenset(Kind) - {Kind.ERROR}


class Reset(Exception):
    """Ends the connection, with a TCP reset for the app."""


class Close(Exception):
    """Ends the connection normally."""


class Protocol(ABC):
    """One connection. ``begin`` records a call, and returns its fault."""

    def __init__(self, requests: Pipe, replies: Pipe, begin: Callable[[Operation], Kind | None]) -> None:
        self.requests = requests
        self.replies = replies
        self.begin = begin

    @property
    @abstractmethod
    def is_hanging(self) -> bool:
        """Whether the app still waits for a call that was made to hang."""

    @abstractmethod
    async def relay_requests(self) -> None:
        """Run until the connection ends."""

    @abstractmethod
    async def relay_replies(self) -> None:
        """Run until the connection ends."""

    async def lose_reply(self, read_part: Callable[[], Awaitable[bool]]) -> NoReturn:
        """Drop a reply that has begun, and then reset. ``read_part`` returns whether the reply is complete."""
        self.replies.is_dropping = True
        with suppress(TimeoutError, EOFError):
            async with asyncio.timeout(REPLY_WAIT_S):
                while not await read_part():
                    await self.replies.forward()
        raise Reset


class Sequential(Protocol):
    """A protocol whose replies come in the order of the requests."""

    PROMPTS: tuple[bytes, ...] = ()
    """How the messages start that ask for the rest of a request. They are not part of its reply."""

    def __init__(self, requests: Pipe, replies: Pipe, begin: Callable[[Operation], Kind | None]) -> None:
        super().__init__(requests, replies, begin)
        self._awaited: deque[Kind | None] = deque()
        """The fault of each request that has no complete reply yet."""
        self._is_idle = asyncio.Event()
        self._is_idle.set()
        self._is_hanging = False

    @abstractmethod
    async def read_reply(self) -> bool:
        """Read a reply or a part of one, and return whether it completes the oldest request."""

    @property
    def is_hanging(self) -> bool:
        return self._is_hanging

    def expect_reply(self, fault: Kind | None) -> None:
        """Call this before forwarding a request."""
        self._awaited.append(fault)
        self._is_idle.clear()

    async def start_call(self, operation: Operation) -> Kind | None:
        """Record a call. A reset or a hang happens here; the caller handles the other faults."""
        fault = self.begin(operation)
        if fault in (None, Kind.LOST_REPLY):
            return fault
        with suppress(TimeoutError):  # the earlier calls of a pipeline are not affected
            await asyncio.wait_for(self._is_idle.wait(), REPLY_WAIT_S)
        if fault is Kind.ERROR:
            return fault
        if fault is Kind.HANG:
            self._is_hanging = True
            self.requests.is_dropping = True
            with suppress(EOFError):
                await self.requests.copy_rest()
        raise Reset

    async def relay_replies(self) -> None:
        while True:
            start = await self.replies.peek()
            if self._awaited and self._awaited[0] is Kind.LOST_REPLY and not start.startswith(self.PROMPTS):
                await self.lose_reply(self.read_reply)
            if await self.read_reply() and self._awaited:
                self._awaited.popleft()
            await self.replies.forward()
            if not self._awaited:
                self._is_idle.set()
