"""Prepared queries across datacenters: the order of the failover targets, and the RPC that tries them.

Failover runs on a server of the query's own datacenter (`node.server.rpc.query_failover`), because only those servers
can decrypt the query's token.
"""

from collections.abc import Sequence

import msgspec

from node.backend.interface import ReadMode, Reads
from node.backend.protocol.declarations import call_operator
from node.backend.protocol.operator_rpcs import ExecuteQuery
from raftstate.model.rows.catalog import InstanceHealth
from raftstate.model.rows.prepared_query import QueryFailover, QueryFailoverTarget
from raftstate.model.values.clusters import cluster_of


class Execution(msgspec.Struct, frozen=True):
    """What a prepared query found, and where."""

    instances: list[InstanceHealth]
    datacenter: str
    failovers: int = 0
    """The number of other datacenters that were tried."""
    filtered: bool = False
    """Whether ACLs may hide instances."""
    outage_ms: int = 0
    """The age of the instances if their datacenter is unreachable or has no leader; otherwise 0."""
    peer: str = ""
    """Set instead of `datacenter` if the instances are a peer's."""

    @property
    def dns_suffix(self) -> str:
        """The labels that select the instances' cluster in a DNS name."""
        return f"{self.peer}.peer" if self.peer else self.datacenter


def failover_order(failover: QueryFailover, nearest: Sequence[str]) -> list[str]:
    """Return the datacenters to try, and the peers as ``peer:NAME``.

    ``nearest``: all other datacenters, by distance. Unknown datacenters are skipped.
    """
    known = {name.lower(): name for name in nearest}
    targets = (*map(QueryFailoverTarget, failover.datacenters), *failover.targets)
    listed = [cluster_of(peer=item.peer) or known.get(item.datacenter.lower(), "") for item in targets]
    return list(dict.fromkeys((*nearest[: failover.nearest_n], *filter(None, listed))))


async def execute_on_server(
    backend: Reads, name: str, token: str, mode: ReadMode, *, connect: bool = False
) -> Execution:
    """Run a query, with failover, on a server of the backend's datacenter. Raises NodeError."""
    return msgspec.convert(await call_operator(backend, ExecuteQuery(name, token, mode, connect)), Execution)
