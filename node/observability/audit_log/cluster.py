"""Reads the audit log of all servers, on any one of them."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import msgspec

from node.backend.protocol import audit_log_rpcs as rpcs
from node.backend.protocol.audit_log_rpcs import Digests, Listing, Scan, ServerStatus, Verification
from node.backend.protocol.declarations import OperatorRpc, encode_rpc
from node.backend.protocol.wire import OperatorRequest, encode
from node.errors import NodeError
from node.observability.audit_log.search import merge
from node.observability.audit_log.service import AuditLog
from node.observability.audit_log.verification import BUCKET_SIZE, PROBLEMS_MAX, describe, differing

STATUS_TIMEOUT_S = 1.0
BUCKETS_PER_SCAN = 64


class ClusterAuditLog:
    """The handlers of the RPCs that ask every server."""

    def __init__(
        self,
        local: AuditLog,
        call_server: Callable[[str, str, bytes, float], Awaitable[bytes]],
        other_servers: Callable[[], list[tuple[str, str]]],
        names: Callable[[], dict[str, str]],
    ) -> None:
        """``other_servers`` returns Raft IDs and addresses, and ``names`` the node names by Raft ID."""
        self._local = local
        self._call_server = call_server
        self._other_servers = other_servers
        self._names = names

    async def _ask_all[T](
        self,
        own: Awaitable[T],
        rpc: OperatorRpc[Any],
        kind: type[T],
        timeout_s: float,
        empty: Callable[[ServerStatus], T],
    ) -> list[T]:
        """Return each server's result, or ``empty`` with the reason why it has none."""
        body = encode(OperatorRequest(rpc.spec.name, encode_rpc(rpc), forwarded=True))
        names = self._names()

        async def other(id: str, address: str) -> T:
            return msgspec.msgpack.decode(await self._call_server(id, address, body, timeout_s), type=kind)

        async def ask(name: str, result: Awaitable[T]) -> T:
            try:
                return await asyncio.wait_for(result, timeout_s)
            except (NodeError, TimeoutError, ValueError, RecursionError) as error:
                return empty(ServerStatus(name, unreachable=str(error) or "timed out"))

        others = (ask(names.get(id, id), other(id, address)) for id, address in self._other_servers())
        return await asyncio.gather(ask(self._local.name, own), *others)

    async def statuses(self, request: rpcs.GetAuditLogStatus) -> list[ServerStatus]:
        """See `GetAuditLogStatus`."""

        async def own() -> list[ServerStatus]:
            return [self._local.status()]

        if request.local:
            return await own()
        if not self._local.events.actors.is_needed:
            return []
        rpc = rpcs.GetAuditLogStatus(local=True)
        results = await self._ask_all(own(), rpc, list[ServerStatus], STATUS_TIMEOUT_S, lambda status: [status])
        return sorted((status for result in results for status in result), key=lambda status: status.server)

    async def list_records(self, query: rpcs.ListAuditLog) -> Listing:
        """See `ListAuditLog`."""
        if query.local:
            return await self._local.list_records(query)
        timeout_s = query.timeout_s or 0.9 * rpcs.LIST_TIMEOUT_S
        own = self._local.list_records(query)
        rpc = msgspec.structs.replace(query, local=True)
        listings = await self._ask_all(own, rpc, Listing, timeout_s, lambda status: Listing(servers=[status]))
        return merge(sorted(listings, key=lambda listing: listing.servers[0].server), query.limit)

    async def verify(self, request: rpcs.VerifyAuditLog) -> Verification:
        """See `VerifyAuditLog`."""
        servers = await self._scan(())
        scans = sorted((server.scan for server in servers), key=lambda scan: scan.status.server)
        problems = [f"{scan.status.server}: {problem}" for scan in scans for problem in scan.problems]
        problems += _unchecked(servers)
        buckets = [bucket for bucket, _ in differing(servers, BUCKET_SIZE)]
        differences: list[str] = []
        while buckets and len(differences) < PROBLEMS_MAX:
            servers = await self._scan(tuple(buckets[:BUCKETS_PER_SCAN]))
            buckets = buckets[BUCKETS_PER_SCAN:]
            problems += _unchecked(servers)
            differences += (describe(*difference) for difference in differing(servers, 1))
        problems = list(dict.fromkeys(problems + differences[:PROBLEMS_MAX]))
        return Verification(not problems and any(scan.status.enabled for scan in scans), problems, scans)

    async def _scan(self, buckets: tuple[int, ...]) -> list[Digests]:
        rpc = rpcs.ScanAuditLog(buckets)
        timeout_s = rpcs.VERIFY_TIMEOUT_S / 2
        return await self._ask_all(
            self._local.scan(rpc), rpc, Digests, timeout_s, lambda status: Digests(Scan(status))
        )


def _unchecked(servers: list[Digests]) -> list[str]:
    statuses = (server.scan.status for server in servers)
    return [f"{status.server} was not checked: {status.unreachable}" for status in statuses if status.unreachable]
