"""Lets a new global token work in a secondary at once, although replication may not have delivered it yet.

When the secondary's leader lacks a token, it waits until the token arrives, or until it has all that the primary had
when the request came. Requests share each question to the primary, so invalid tokens cause little traffic.
"""

import asyncio
import logging
import math
from collections import OrderedDict
from collections.abc import Awaitable, Callable

from node.errors import NodeError
from node.multicluster.replication.local import LocalDatacenter
from node.multicluster.replication.progress import OVERDUE_S, Progress
from node.tasks import wait_for_event
from proxy.net.jobs import rounds

log = logging.getLogger("lictor.replication")

WAIT_S = 1.0
"""The longest wait of a request. It is below the time that an agent allows for looking up a token."""
CATCH_UP_TIMEOUT_S = 5.0
PAUSE_S = 0.05
"""Between two questions to the primary."""
INVALID_S = 5.0
"""For this long, a secret that the primary lacks causes no further wait. Replication still delivers its token."""
INVALID_MAX = 1024


class NewTokens:
    """The requests that wait for a token, while this server leads a secondary."""

    def __init__(self, local: LocalDatacenter, progress: Progress, catch_up: Callable[[], Awaitable[None]]) -> None:
        """``catch_up``: see `Replicator.catch_up`."""
        self._local = local
        self._progress = progress
        self._catch_up = catch_up
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[asyncio.Event, str] = {}
        """The requests that need the next question, with the hashes of their secrets."""
        self._has_waiting = asyncio.Event()
        self._asking_since = math.inf
        self._failed_at = -math.inf
        self._invalid_until: OrderedDict[str, float] = OrderedDict()

    async def wait_for(self, secret_hash: str) -> bool:
        """Wait for a token that this datacenter lacks, unless the link is down. Return whether it has arrived."""
        if not self._is_link_up() or self._loop.time() < self._invalid_until.get(secret_hash, -math.inf):
            return False
        done = asyncio.Event()
        self._waiting[done] = secret_hash
        self._has_waiting.set()
        stop = self._local.backend.replica.watches.listen((("token-secret", secret_hash),), done.set)
        try:
            await wait_for_event(done, WAIT_S)
        finally:
            stop()
            self._waiting.pop(done, None)
        return secret_hash in self._local.store.tokens.by_secret_hash

    def _is_link_up(self) -> bool:
        """A link that drops packets shows only as a late response, to replication or to a question."""
        progress = self._progress
        now = self._loop.time()
        is_late = now >= progress.succeeded_at + OVERDUE_S or now >= self._asking_since + WAIT_S
        return not (progress.is_failing or is_late or progress.succeeded_at < self._failed_at)

    async def run(self) -> None:
        """Ask the primary whenever requests wait. Runs until cancelled."""
        for _ in rounds():
            await self._has_waiting.wait()
            self._has_waiting.clear()
            waiting = self._waiting
            self._waiting = {}
            is_current = await self._ask()
            for done, secret_hash in waiting.items():
                done.set()
                if is_current and secret_hash not in self._local.store.tokens.by_secret_hash:
                    self._record_invalid(secret_hash)
            await asyncio.sleep(PAUSE_S)

    async def _ask(self) -> bool:
        """Return whether this datacenter has caught up."""
        self._asking_since = self._loop.time()
        try:
            async with asyncio.timeout(CATCH_UP_TIMEOUT_S):
                await self._catch_up()
        except (NodeError, TimeoutError) as error:
            log.debug("replication: cannot ask the primary for new tokens: %r", error)
            self._failed_at = self._loop.time()
            return False
        finally:
            self._asking_since = math.inf
        return True

    def _record_invalid(self, secret_hash: str) -> None:
        self._invalid_until[secret_hash] = self._loop.time() + INVALID_S
        self._invalid_until.move_to_end(secret_hash)
        if len(self._invalid_until) > INVALID_MAX:
            self._invalid_until.popitem(last=False)
