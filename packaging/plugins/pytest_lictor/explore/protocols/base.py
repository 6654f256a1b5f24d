"""What the protocols share."""

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from typing import NoReturn, override

from pytest_lictor.explore.calls import CONNECT, Operation, RecordedCall, Status
from pytest_lictor.explore.effects import Kind
from pytest_lictor.explore.protocols.pipe import Pipe

REPLY_WAIT_S = 2.0
"""How long a fault waits for the end of a reply. A stream may have none."""
WITHOUT_ERROR = frozenset(Kind) - {Kind.ERROR}

Begin = Callable[[Operation], RecordedCall]
"""Records a call, and gives it its fault."""


class Reset(Exception):
    """Ends the connection, with a TCP reset for the app."""


class Close(Exception):
    """Ends the connection normally."""


class Protocol(ABC):
    """One connection."""

    ALWAYS_REPLIES = True
    """Whether a request without a reply has failed, even if the app closed the connection."""

    def __init__(self, requests: Pipe, replies: Pipe, begin: Begin) -> None:
        self.requests = requests
        self.replies = replies
        self.begin = begin

    @property
    @abstractmethod
    def is_hanging(self) -> bool:
        """Whether the app still waits for a call that was made to hang."""

    @property
    @abstractmethod
    def open_calls(self) -> Iterable[RecordedCall]:
        """The calls that have no complete reply yet."""

    @abstractmethod
    async def relay_requests(self) -> None:
        """Run until the connection ends."""

    @abstractmethod
    async def relay_replies(self) -> None:
        """Run until the connection ends."""

    async def hold_reply(self, read_part: Callable[[], Awaitable[bool]]) -> None:
        """Read a reply that has begun, without forwarding it. ``read_part`` returns whether it is complete."""
        self.replies.is_dropping = True
        with suppress(TimeoutError, EOFError):
            async with asyncio.timeout(REPLY_WAIT_S):
                while not await read_part():
                    await self.replies.forward()
        await self.replies.forward()


class Sequential(Protocol):
    """A protocol whose replies come in the order of the requests."""

    PROMPTS: tuple[bytes, ...] = ()
    """How the messages start that ask for the rest of a request. They are not part of its reply."""

    def __init__(self, requests: Pipe, replies: Pipe, begin: Begin) -> None:
        super().__init__(requests, replies, begin)
        self._awaited: deque[list[RecordedCall]] = deque()
        """The calls of each request that has no complete reply yet. A request that prepares calls has none."""
        self._is_idle = asyncio.Event()
        self._is_idle.set()
        self._is_hanging = False

    @abstractmethod
    async def read_reply(self) -> bool:
        """Read a reply or a part of one, and return whether it completes the oldest request."""

    def first_half(self, reply: bytes) -> bytes:
        """Return what the app gets of a reply that is cut."""
        return reply[: len(reply) // 2]

    @property
    @override
    def is_hanging(self) -> bool:
        return self._is_hanging

    @property
    @override
    def open_calls(self) -> Iterable[RecordedCall]:
        return [call for calls in self._awaited for call in calls]

    @property
    def oldest_calls(self) -> list[RecordedCall]:
        """The calls that the next reply belongs to."""
        return self._awaited[0] if self._awaited else []

    @property
    def answered_calls(self) -> list[RecordedCall]:
        """The calls whose faults apply to the next part of a reply."""
        return self.oldest_calls

    async def read_held_reply(self) -> bool:
        """Like `read_reply`, but return whether the reply to the `answered_calls` is complete."""
        return await self.read_reply()

    def expect_reply(self, *calls: RecordedCall) -> None:
        """Call this before forwarding a request."""
        self._awaited.append(list(calls))
        self._is_idle.clear()

    def record_reply(self, status: Status, result: str, *, has_body: bool = False) -> None:
        """Call this before forwarding a reply."""
        for call in self.oldest_calls:
            call.reply(status, result)
            call.has_body |= has_body
        if status is Status.FAILED and self._awaited and not self.oldest_calls:
            self.begin(CONNECT).reply(status, result)

    async def start_call(self, operation: Operation) -> RecordedCall:
        """Record a call. A reset or a hang happens here; the caller injects an error."""
        call = self.begin(operation)
        if call.kind is None or call.kind.reaches_upstream:
            return call
        with suppress(TimeoutError):  # the earlier calls of a pipeline are not affected
            await asyncio.wait_for(self._is_idle.wait(), REPLY_WAIT_S)
        if call.kind is Kind.ERROR:
            return call
        if call.kind is Kind.HANG:
            self._is_hanging = True
            self.requests.is_dropping = True
            with suppress(EOFError):
                await self.requests.copy_rest()
        raise Reset

    @override
    async def relay_replies(self) -> None:
        while True:
            start = await self.replies.peek()
            victims = [call for call in self.answered_calls if call.kind and call.kind.reaches_upstream]
            if victims and not start.startswith(self.PROMPTS):
                await self._break_reply(victims[0])
            if await self.read_reply() and self._awaited:
                self._awaited.popleft()
            await self.replies.forward()
            if not self._awaited:
                self._is_idle.set()

    async def _break_reply(self, call: RecordedCall) -> NoReturn:
        """Lose or cut a reply. One that has nothing to cut is lost, and that does not count as the fault."""
        if call.kind is Kind.LOST_REPLY:
            call.affect()
        await self.hold_reply(self.read_held_reply)
        if call.kind is Kind.CUT_REPLY and call.has_body:
            call.affect()
            await self.replies.send(self.first_half(bytes(self.replies.dropped)))
            raise self.end_of_cut_reply()
        call.end(Status.FAILED, "injected: lost reply, because there was nothing to cut")
        raise Reset

    def end_of_cut_reply(self) -> Exception:
        """A process that crashes closes its connections normally, which a careless client takes for the end."""
        return Close()
