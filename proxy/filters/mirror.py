"""Mirroring: copies of the app's requests for other services, whose answers are compared and thrown away.

A copy is sent once the app has answered the request itself, so that it neither delays nor fails it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Final

from proxy.authz import Request
from proxy.limits.rate_limiter import for_conditions
from proxy.matching.conditions import Conditions
from proxy.net.channel import NO_PEER, Channel, Data
from raftstate.model.request_tests import CopyCounts, Mirror, RequestTests

BODY_BYTES_MAX: Final = 64 * 1024
"""Longest body of a request that is copied."""
AT_ONCE_MAX: Final = 100
"""Copies under way; requests beyond are not copied."""
WAIT_S: Final = 30.0
"""How long a copy may take."""
Connect = Callable[[str, Channel], bool]
"""Serves a channel as a client of another service; returns whether that can be called."""


class RequestCopy:
    """A request that will be copied to these services once the app has answered it."""

    def __init__(self, services: tuple[str, ...], head: bytes) -> None:
        self.services = services
        self.pieces: list[bytes] = [head]
        """As they were sent to the app."""
        self.size = 0

    def add(self, pieces: list[bytes]) -> None:
        """Add a part of the body."""
        for piece in pieces:
            self.size += len(piece)
        if self.size <= BODY_BYTES_MAX:
            self.pieces += pieces
        else:
            self.pieces = []


class RequestCopies:
    """Chooses the requests that are copied, sends the copies, and counts how they were answered."""

    def __init__(
        self, service: str, random: Callable[[], float], clock: Callable[[], float], connect: Connect
    ) -> None:
        """``service``: our own; ``clock`` returns seconds since the epoch."""
        self._random, self._clock, self._connect = random, clock, connect
        self._added = b"connection: close\r\nx-lictor-copy-of: " + service.encode() + b"\r\n"
        self._mirrors: list[tuple[Mirror, Conditions, float]] = []
        self._counts: dict[str, CopyCounts] = {}
        self._under_way: set[_Client] = set()

    def use(self, entries: Iterable[RequestTests]) -> None:
        """Copy what these say."""
        self._mirrors = [(one, Conditions(one.match), entry.until) for entry in entries for one in entry.mirrors]
        self._counts = {
            one.service: self._counts.get(one.service, CopyCounts(one.service)) for one, _, _ in self._mirrors
        }

    def begin(self, request: Request, head: bytes) -> RequestCopy | None:
        """Return the copy of a request, if a mirror wants one; a copy is not copied again. ``head``: as the app gets
        it."""
        if request.values(b"x-lictor-copy-of"):
            return None
        now = self._clock()
        services = [
            mirror.service
            for mirror, conditions, until in self._mirrors
            if now < until
            and (conditions.always or conditions.hold(for_conditions(request)))
            and self._random() * 100 < mirror.percent
        ]
        if not services:
            return None
        line, _, rest = head.partition(b"\r\n")
        return RequestCopy(tuple(dict.fromkeys(services)), line + b"\r\n" + self._added + rest)

    def send(self, copy: RequestCopy, status: int, seconds: float) -> None:
        """Send the copies of a request that the app has answered with this status, after so many seconds."""
        for service in copy.services:
            if not copy.pieces or len(self._under_way) >= AT_ONCE_MAX:
                self._count(CopyCounts(service, left_out=1))
                continue
            client = _Client(service, status, seconds, self._under_way, self._count)
            if not self._connect(service, client):
                client.abort()
                continue
            for piece in copy.pieces:
                client.peer.write(piece)

    def _count(self, more: CopyCounts) -> None:
        if (before := self._counts.get(more.service)) is not None:  # else nothing is copied there any more
            self._counts[more.service] = before + more

    def counts(self) -> tuple[CopyCounts, ...]:
        """Return what became of the copies, by service."""
        return tuple(self._counts.values())


class _Client:
    """The client of one copy, as a channel: it reads the status, and throws the answer away."""

    def __init__(
        self,
        service: str,
        wanted: int,
        request_s: float,
        under_way: set[_Client],
        count: Callable[[CopyCounts], None],
    ) -> None:
        """``wanted``: the status of the request itself, which took ``request_s``."""
        self.peer: Channel = NO_PEER
        self._service, self._wanted, self._request_s = service, wanted, request_s
        self._under_way, self._count = under_way, count
        self._status = 0
        loop = asyncio.get_running_loop()
        self._began = loop.time()
        self._timer = loop.call_later(WAIT_S, self._give_up)
        under_way.add(self)

    def write(self, data: Data) -> None:
        """Take a part of the answer."""
        text = bytes(data[:4096])
        while not self._status and text[:9] == b"HTTP/1.1 ":
            status = int(text[9:12])
            if status >= 200:
                self._status = status
            text = text.partition(b"\r\n\r\n")[2]

    def write_eof(self) -> None:
        """Take the end of the answer."""
        self._end(whole=True)
        self.peer.write_eof()

    def abort(self, error: Exception | None = None) -> None:
        """Take the loss of the answer."""
        self._end(whole=False)

    def pause_reading(self) -> None:
        """Do nothing: all of the copy was sent."""

    def resume_reading(self) -> None:
        """Do nothing, as above."""

    def _give_up(self) -> None:
        self._end(whole=False)
        self.peer.abort()

    def _end(self, *, whole: bool) -> None:
        if self not in self._under_way:
            return
        self._under_way.discard(self)
        self._timer.cancel()
        if not whole or not self._status:
            self._count(CopyCounts(self._service, lost=1))
            return
        same = self._status == self._wanted
        self._count(
            CopyCounts(
                self._service,
                same=int(same),
                other=int(not same),
                differed="" if same else f"{self._status} in place of {self._wanted}",
                request_s=self._request_s,
                copy_s=asyncio.get_running_loop().time() - self._began,
            )
        )
