"""Reads from the other datacenters that share this one's intentions and configuration entries."""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from functools import partial

import msgspec

from node.api.http.acl.filtered_context import FilteredContext
from node.api.http.requests.context import Context
from node.backend.acl.reading import Reader
from node.backend.acl.tokens import caller_token
from node.backend.fairness.subtasks import gather
from node.backend.protocol.replication_rpcs import replication_status
from node.errors import NodeError, NoPath
from node.multicluster.federation.api import datacenters
from raftstate.model.rows.link import Link

TIMEOUT_S = 3.0


@dataclass
class SharedResults[T]:
    """The results of one read, by datacenter."""

    results: dict[str, T] = field(default_factory=dict)
    unchecked: dict[str, str] = field(default_factory=dict)
    """The error of each datacenter that could not be read. Those known to have another primary are omitted."""


async def read_shared[T](
    ctx: Context, read: Callable[[Context], Awaitable[T]], *, takes_s: float = 0.0, any_primary: bool = False
) -> SharedResults[T]:
    """Run ``read`` with the request's token in each other datacenter that has the same primary. Raises NodeError.

    ``takes_s`` is how long it may block. With ``any_primary``, it runs in all federated datacenters.
    """
    shared = SharedResults[T]()
    names = [name for name in await datacenters(ctx.home.unfiltered, ctx.home.datacenter) if name != ctx.datacenter]
    if not names:
        return shared
    own = await replication_status(ctx.unfiltered)
    primary = own["PrimaryDatacenter"]

    async def read_one(name: str) -> None:
        try:
            async with asyncio.timeout(TIMEOUT_S + takes_s):
                other = await _context(ctx.home, name)
                status = await replication_status(other.unfiltered)
                if any_primary or status["PrimaryDatacenter"] == primary:
                    shared.results[name] = await read(other if other.is_remote else await _for_caller(other))
        except (NodeError, TimeoutError) as error:
            shared.unchecked[name] = str(error) or f"no response within {TIMEOUT_S + takes_s:.0f} s"

    is_primary_listed = primary in map(str.lower, (ctx.datacenter, *names))
    await gather(*map(read_one, names if is_primary_listed else [*names, primary]))
    return SharedResults(dict(sorted(shared.results.items())), dict(sorted(shared.unchecked.items())))


async def shared_services(ctx: Context) -> SharedResults[frozenset[str]]:
    """Return the names in the catalogs of the sharing datacenters. Raises NodeError.

    A datacenter whose catalog the token may read only in part has a result, and is also listed as unchecked.
    """
    shared = await read_shared(ctx, lambda other: other.backend.query("catalog.services", {}, mode="stale"))
    filtered = {name: "the token may not read all services" for name, item in shared.results.items() if item.filtered}
    names = {name: frozenset(item.value) for name, item in shared.results.items()}
    return SharedResults(names, dict(sorted((shared.unchecked | filtered).items())))


async def _context(home: Context, name: str) -> Context:
    """Return a datacenter's context. The servers of a remote one check the token and filter their results."""
    if name.lower() == home.datacenter.lower():
        return home
    raw = (await home.unfiltered.query("federation.link", {"name": name.lower()}, mode="stale")).raw
    if raw is None:
        raise NoPath.unknown(name)
    return Context(home.unfiltered.at(name), home.agent, home.options, link=msgspec.convert(raw, Link))


async def _for_caller(home: Context) -> Context:
    """Apply this datacenter's ACLs to a token that was accepted by another one. Raises Refused."""
    if home.access is None:
        return home
    resolve = partial(home.access.principal, caller_token.get())
    return FilteredContext(home, Reader(await resolve(), resolve))
