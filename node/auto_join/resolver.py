"""Keeps the addresses of a ``retry_join`` list up to date."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os
import random
from collections.abc import AsyncIterator, Iterable, Mapping

from node.auto_join.errors import AutoJoinError
from node.auto_join.sources import Source, is_source, parse_source
from node.tasks import Tasks

log = logging.getLogger("lictor.join")

FIRST_INTERVAL_S = 1.0
"""The wait after the first lookup. It doubles up to the retry interval: hosts of a new cluster start together."""


@contextlib.asynccontextmanager
async def join_addresses(
    entries: Iterable[str], interval_s: float, environment: Mapping[str, str] = os.environ
) -> AsyncIterator[list[str]]:
    """Yield a list of the addresses to join, which is updated in place until the block ends. Raises AutoJoinError
    for an invalid entry.

    ``entries`` must come from the node's own configuration. Each auto-join entry is looked up independently and
    repeatedly. A failed lookup is logged, and keeps the entry's previous addresses.
    """
    entries = list(entries)
    results = {entry: [] if is_source(entry) else [entry] for entry in entries}
    sources = {entry: parse_source(entry) for entry in entries if is_source(entry)}
    addresses = [address for found in results.values() for address in found]

    async def follow(entry: str, source: Source) -> None:
        async for found in _lookups(source, interval_s, environment):
            results[entry] = found
            addresses[:] = dict.fromkeys(address for result in results.values() for address in result)

    tasks = Tasks("auto-join")
    for entry, source in sources.items():
        tasks.spawn(follow(entry, source))
    try:
        yield addresses
    finally:
        await tasks.close()


async def _lookups(source: Source, interval_s: float, environment: Mapping[str, str]) -> AsyncIterator[list[str]]:
    """Yield an entry's addresses whenever they change."""
    from node.auto_join.lookup import look_up  # only nodes that use auto-join load the providers

    previous: list[str] | None = None
    wait_s = FIRST_INTERVAL_S
    while True:
        try:
            found = sorted(await look_up(source, environment))
        except AutoJoinError as error:
            log.warning("join: auto-join with %s failed: %s", source, error)
        else:
            if not found:
                log.warning("join: auto-join with %s found no addresses", source)
            elif found != previous:
                log.info("join: auto-join with %s found %s", source, ", ".join(found))
            if found != previous:
                previous = found
                yield found
        await asyncio.sleep(wait_s * random.uniform(0.8, 1))
        wait_s = max(min(wait_s * 2, interval_s), FIRST_INTERVAL_S)
