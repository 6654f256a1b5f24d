"""Keeps the addresses of a ``retry_join`` list up to date."""

import asyncio
import contextlib
import logging
import os
import time
from collections.abc import AsyncIterator, Iterable, Mapping

from node.config.auto_join.errors import AutoJoinError
from node.config.auto_join.sources import is_source, parse_source
from node.tasks import Tasks
from raftstate.backoff import Backoff
lazy from node.config.auto_join.lookup import look_up

log = logging.getLogger("lictor.join")

FIRST_INTERVAL_S = 1.0
"""The wait after the first lookup. It is short because the hosts of a new cluster start together, and it doubles up
to the retry interval."""


class JoinAddresses:
    """The addresses that a list of entries resolves to. Raises AutoJoinError for an invalid entry.

    ``entries`` must come from the node's own configuration.
    """

    def __init__(
        self, entries: Iterable[str], interval_s: float, environment: Mapping[str, str] = os.environ
    ) -> None:
        entries = list(entries)
        self._fixed = [entry for entry in entries if not is_source(entry)]
        self._lookups = [_Lookup(entry, interval_s, environment) for entry in entries if is_source(entry)]
        self._current = list(self._fixed)

    async def resolve(self) -> list[str]:
        """Repeat the lookups that are due, and return all addresses."""
        await asyncio.gather(*(lookup.run() for lookup in self._lookups if lookup.due_at <= time.monotonic()))
        return self._update()

    @contextlib.asynccontextmanager
    async def watch(self) -> AsyncIterator[list[str]]:
        """Yield a list that is updated in place until the block ends. A slow lookup does not delay the others."""

        async def follow(lookup: _Lookup) -> None:
            while True:
                await lookup.run()
                self._update()
                await asyncio.sleep(lookup.due_at - time.monotonic())

        tasks = Tasks("auto-join")
        for lookup in self._lookups:
            tasks.spawn(follow(lookup))
        try:
            yield self._current
        finally:
            await tasks.close()

    def _update(self) -> list[str]:
        found = (address for lookup in self._lookups for address in lookup.addresses)
        self._current[:] = dict.fromkeys((*self._fixed, *found))
        return self._current


class _Lookup:
    """One auto-join entry, and the addresses of its last successful lookup."""

    def __init__(self, entry: str, interval_s: float, environment: Mapping[str, str]) -> None:
        self._source = parse_source(entry)
        self._environment = environment
        self._backoff = Backoff(FIRST_INTERVAL_S, max(interval_s, FIRST_INTERVAL_S), jitter=0.2)
        self.addresses: list[str] = []
        self.due_at = 0.0

    async def run(self) -> None:
        """Look the entry up, and log the outcome."""
        try:
            found = sorted(await look_up(self._source, self._environment))
        except AutoJoinError as error:
            log.warning("join: auto-join with %s failed: %s", self._source, error)
        else:
            if not found:
                log.warning("join: auto-join with %s found no addresses", self._source)
            elif found != self.addresses:
                log.info("join: auto-join with %s found %s", self._source, ", ".join(found))
            self.addresses = found
        self.due_at = time.monotonic() + self._backoff.next_s()
