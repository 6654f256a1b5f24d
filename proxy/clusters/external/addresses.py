"""Addresses of hosts outside of the mesh. A name never leads to an address inside."""

from __future__ import annotations

import asyncio
import errno
import logging
from collections.abc import Awaitable, Callable, Container
from typing import Any

from proxy.logs.limited_log import LimitedLog
from proxy.net.tasks import Tasks
from proxy.net.tcp import Address, numeric
from proxy.net.timed_names import resolve_for
from raftstate.model.inward import Ip, inward

log = logging.getLogger("lictor.proxy.outside")

KEPT_S_MIN, KEPT_S_MAX = 5.0, 300.0
"""How long the addresses of a name are used at least and at most, whatever DNS says."""
LOGGED_EVERY_S = 300.0
ON_THIS_HOST = ("localhost", "localhost.localdomain", "ip6-localhost")
"""Names that say that they lead to this host."""
Resolve = Callable[[str, int], Awaitable[tuple[list[Address], float]]]
"""Returns the addresses of a name, and for how many seconds they are valid. Raises OSError."""


class HostAddresses:
    """The addresses of one host and port. A name is resolved again in the background: no call waits for it."""

    def __init__(self, host: str, port: int, tasks: Tasks, own: Callable[[], Container[Ip]]) -> None:
        """``own`` returns the addresses of the mesh's hosts."""
        self.host, self.port = host, port
        self.known: list[Address] = []
        """Empty until the name was resolved."""
        fixed = numeric(host, port)
        if fixed is not None:
            self.known = [fixed]
        self.is_fixed = fixed is not None
        """Whether it is an address itself."""
        self.avoid_until = 0.0
        """By ``time.monotonic``: other places come first until then, as this one took no connection."""
        self._tasks, self._own = tasks, own
        self._resolve: Resolve = resolve_for
        self._due = float("-inf")
        self._log = LimitedLog(log, interval_s=LOGGED_EVERY_S)
        self._asking: asyncio.Task[Any] | None = None

    @property
    def is_valid(self) -> bool:
        """Whether the addresses are known, and their time is not over."""
        return bool(self.known) and asyncio.get_running_loop().time() < self._due

    def tick(self, now: float) -> None:
        """Resolve a name that is used again when its time is over. Called every second."""
        if not self.is_fixed and self.known and now >= self._due:
            self._ask()

    def _ask(self) -> asyncio.Task[Any]:
        if self._asking is None or self._asking.done():
            self._asking = self._tasks.spawn(self._refresh())
        return self._asking

    async def _refresh(self) -> OSError | None:
        valid_s = 0.0
        try:
            found, valid_s = await self._resolve(self.host, self.port)
            self.known = self._outside(found)
        except OSError as error:
            if self.known:
                self._log.warning("", f"{self.host} can't be resolved, its last addresses stay: {error}")
            return error
        finally:
            self._due = asyncio.get_running_loop().time() + min(max(valid_s, KEPT_S_MIN), KEPT_S_MAX)
        return None

    def _outside(self, found: list[Address]) -> list[Address]:
        """Return those addresses that are outside. Raises OSError if none is."""
        if self.host.lower().rstrip(".") in ON_THIS_HOST:
            return found
        own, kept, refused = self._own(), [], ""
        for family, address in found:
            if what := inward(str(address[0]), own):
                refused = refused or f"{address[0]}, {what}"
            else:
                kept.append((family, address))
        if refused and not kept:
            text = f"{self.host} leads to {refused}: if that is meant, register the address in place of the name"
            raise OSError(errno.EACCES, text)
        return kept

    async def addresses(self, *, again: bool = False) -> list[Address]:
        """Return the addresses, each call beginning with the next one. ``again``: resolve the name anew. Raises
        OSError."""
        asks = not self.is_fixed and (again or not self.known)
        if asks and (failure := await asyncio.shield(self._ask())) is not None:
            raise OSError(failure.errno or errno.EIO, failure.strerror or str(failure))
        self.known = self.known[1:] + self.known[:1]
        return self.known
