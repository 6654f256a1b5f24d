"""Collects the state of links and replication for `node.diagnosis.datacenters`."""

from __future__ import annotations

import asyncio

from node.diagnosis.datacenters import Datacenters
from node.errors import BadRequest, NodeError
from node.federation.api import UP
from node.http.context import Context
from node.protocol.declarations import call_operator
from node.protocol.operator_rpcs import GetFederation
from node.protocol.replication_rpcs import ReplicationStatus, replication_status

REPLICATION_TIMEOUT_S = 3.0


async def collect_datacenters(ctx: Context, *, has_leader: bool) -> Datacenters | None:
    """Return None if the server runs a release without federation. Raises NodeError.

    Without a leader, replication is left out: it has stopped, and the missing leader is the cause to report.
    With one, it is always read: a secondary without links is known only from the replicated state.
    """
    try:
        federation = await call_operator(ctx.unfiltered, GetFederation())
    except BadRequest:
        return None
    fallback = None if ctx.is_remote or not has_leader else ctx.options.consul_fallback
    fallback_errors = {} if fallback is None else await fallback.errors()
    if not has_leader:
        return Datacenters(federation, fallback_errors=fallback_errors)
    own = federation["Datacenter"]
    names = [own, *(link["Datacenter"] for link in federation["Links"] if link["State"] == UP)]
    statuses = await asyncio.gather(*(_replication(ctx, "" if name == own else name) for name in names))
    replication = {name: status for name, status in zip(names, statuses, strict=True) if isinstance(status, dict)}
    unverified = f"the state of replication cannot be read: {statuses[0]}" if isinstance(statuses[0], str) else ""
    spellings = {name.lower(): name for name in (own, *(link["Datacenter"] for link in federation["Links"]))}
    for status in replication.values():  # replication uses lowercase names
        status["PrimaryDatacenter"] = spellings.get(status["PrimaryDatacenter"], status["PrimaryDatacenter"])
    return Datacenters(federation, replication, fallback_errors, unverified)


async def _replication(ctx: Context, datacenter: str) -> ReplicationStatus | str | None:
    """Return the status, or the error that prevented reading it; None if the server does not support replication."""
    try:
        async with asyncio.timeout(REPLICATION_TIMEOUT_S):
            return await replication_status(ctx.unfiltered.at(datacenter))
    except (NodeError, TimeoutError) as error:
        return str(error) or "timed out"
