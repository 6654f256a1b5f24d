"""Reads the entries and intentions for a question about a few services: see `raftstate.state.service_queries`."""

from collections.abc import Iterable
from contextlib import suppress

from node.backend.interface import QueryResult, ReadMode, Reads
from node.errors import Refused, Unsupported


async def entry_rows(backend: Reads, services: Iterable[str] | None, mode: ReadMode = "default") -> QueryResult:
    """Return at least the entries that concern these services; all entries for None."""
    return await _read(backend, "config.of_services", "config.list", services, mode)


async def intention_rows(backend: Reads, services: Iterable[str] | None, mode: ReadMode = "default") -> QueryResult:
    """Return at least the intentions that concern these services; all intentions for None."""
    return await _read(backend, "intentions.of_services", "intentions.list", services, mode)


async def _read(backend: Reads, part: str, whole: str, services: Iterable[str] | None, mode: ReadMode) -> QueryResult:
    if services is not None:
        # By a server of 0.15.0. In another datacenter, it requires acl:read for an unknown query.
        with suppress(Unsupported, Refused):
            return await backend.query(part, {"services": sorted(services)}, mode=mode)
    return await backend.query(whole, {}, mode=mode)
