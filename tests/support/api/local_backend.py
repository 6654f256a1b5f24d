"""A complete in-process backend for tests: a state machine and its watches, without Raft or a network."""

import asyncio
import datetime
import uuid
from collections.abc import AsyncIterator, Mapping
from typing import TYPE_CHECKING, Any, cast

from node.backend.interface import APPLY_TIMEOUT_S, Applied, Contact, QueryResult, ReadMode, ViewEvent
from node.backend.protocol import canary_rpcs, reports
from node.backend.protocol import operator_rpcs as rpcs
from node.backend.protocol.ca_rpcs import GetCaSchedules
from node.backend.protocol.call_rpcs import GetCallEvidence
from node.backend.protocol.declarations import RPCS, OperatorRpc, decode_rpc
from node.backend.protocol.enforcement_rpcs import Enforcement, GetEnforcement, Origin
from node.backend.protocol.external_rpcs import GetAssignedChecks, ListExternal, RemoveInstance, ReportResult
from node.backend.protocol.load_rpcs import GetLoad, Load
from node.backend.protocol.operator_rpcs import GetReviewerExpiries
from node.backend.protocol.replication_rpcs import GetReplicationStatus
from node.backend.protocol.wire import ApplyReply
from node.backend.state_reads.store_reads import StoreReads, outcome
from node.errors import NoPath, Refused, Unreachable
from node.multicluster.links.backend import RemoteBackends
from node.security.ca.key_ring import KeyRing
from node.server.acl_management.acl_writes import decode_write
from node.server.acl_management.acl_writes import to_outcome as acl_outcome
from node.server.acl_management.batch_writes import decode_batch
from node.server.acl_management.logins import Logins
from node.server.backend.admission import require_within_limits
from node.server.backend.gateway_keys import GatewayKeys
from node.server.backend.token_secrets import TokenSecrets
from node.server.duties.external_checks import ExternalChecks
from node.server.migration.scratch import unreplicated_status
from node.server.traffic.canary.leader import CanaryLeader
from node.server.traffic.mesh_traffic import MeshTraffic
from raftstate.model.levels import LEVEL
from raftstate.model.wire import from_msgpack, to_msgpack
from raftstate.replica import backup
from raftstate.replica.watch import Watches
from raftstate.state.commands import UpsertAuthMethod, UpsertBindingRule
from raftstate.state.envelope import Envelope, decode_envelope, encode_envelope
from raftstate.state.machine import StateMachine
from raftstate.state.request_ids import with_digest
from raftstate.storage.snapshot_format import SnapshotDecoder, SnapshotHeader
from tests.support.state.log import at_level

if TYPE_CHECKING:
    from raftstate.state.commands import Command

_ALL = (1 << 64) - 1
"""As the applied index: nothing that one process has not applied exists, so a greater index is of another past."""


async def _no_server(name: str, address: str, request: bytes, timeout_s: float) -> bytes:
    raise Unreachable("there is no other server")


class _NoRoute:
    relay_s = 0.0

    async def connection(self, datacenter: str, timeout_s: float) -> Any:
        raise NoPath.unknown(datacenter)

    def bulk_connection(self, datacenter: str) -> Any:
        raise NoPath.unknown(datacenter)


class LocalBackend:
    """A backend with its own state machine. `node` is the node that leaf certificates are signed for."""

    def __init__(self, node: str = "local", *, address: str = "127.0.0.1:8300") -> None:
        self.machine = StateMachine()
        at_level(self.machine)
        self.watches = Watches()
        self.reads = StoreReads(self.machine, self.watches)
        self.secrets = TokenSecrets(KeyRing(bytes(32)))
        self.logins = Logins(self, self.secrets, "dc1")
        self._node, self._address = node, address
        self.mesh = MeshTraffic(node, _no_server, tuple, tuple, store=lambda: self.machine.store)
        self.external = ExternalChecks(lambda: self.machine.store, self.apply)
        self.load = Load()
        self.canaries = CanaryLeader(
            lambda: self.machine.store,
            self.mesh.subset_reports,
            catch_up=lambda: asyncio.sleep(0),
            apply=self.apply,
            write=self._write_as_leader,
            admit=require_within_limits,
        )
        self._handlers: dict[type[OperatorRpc[Any]], Any] = {
            GetAssignedChecks: self.external.assigned,
            ReportResult: self.external.record_result,
            RemoveInstance: self.external.remove,
            ListExternal: self.external.list_nodes,
            GetReviewerExpiries: self.logins.reviewer_expiries,
            GetCaSchedules: lambda _: asyncio.sleep(0, []),
            GetEnforcement: lambda _: asyncio.sleep(0, Enforcement(0, Origin("dc1"))),  # no proxy is ever behind
            GetLoad: lambda _: asyncio.sleep(0, self.load),
            canary_rpcs.StartCanary: self.canaries.start,
            canary_rpcs.ChangeCanary: self.canaries.change,
            canary_rpcs.ResetCanary: self.canaries.reset,
            reports.Report: self.mesh.report,
            reports.GetTraffic: self.mesh.traffic,
            reports.GetObservedCalls: self.mesh.observed_calls,
            GetCallEvidence: self.mesh.call_evidence,
            reports.GetTokenUsers: self.mesh.token_users,
            reports.GetRouteTraffic: self.mesh.routes,
            reports.GetHistory: self.mesh.history,
            reports.GetWaits: self.mesh.waits,
            reports.GetBreakdown: self.mesh.breakdown,
            reports.ReportCalls: self.mesh.record_calls,
            reports.ReadTap: self.mesh.tap,
        }
        self._index = 1  # as raft's own first entry: an empty query's index is 1, and a first command must exceed it

    async def _write_as_leader(self, command: Command) -> ApplyReply:
        applied = await self.apply(command)
        return ApplyReply(applied.index, applied.unwrap())

    async def apply(
        self, command: Command, *, request_id: str | None = None, timeout_s: float = APPLY_TIMEOUT_S
    ) -> Applied:
        """Apply a command immediately, encoding and decoding it as Raft would."""
        now = datetime.datetime.now(datetime.UTC)
        data = encode_envelope(Envelope(request_id or str(uuid.uuid4()), now.isoformat(), command))
        decode_envelope(data)
        self._index += 1
        applied = self.machine.apply(self._index, data)
        self.watches.notify(applied.touched)
        return outcome(applied)

    async def apply_if_permitted(self, command: Command, rules: bytes, request_id: str | None) -> None:
        """See Backend.apply_if_permitted. There is no leader to ask."""

    async def query(
        self,
        name: str,
        params: Mapping[str, Any] | None = None,
        *,
        mode: ReadMode = "default",
        min_index: int = 0,
        wait_s: float = 0.0,
    ) -> QueryResult:
        """Run a query. Every consistency mode behaves like `consistent` here."""
        params = params or {}
        answer = self.reads.start(name, params)
        if wait_s > 0 and 0 < min_index == answer.index:
            await self.reads.park(name, params, min_index, wait_s)
            answer = self.reads.start(name, params)
        if answer.is_large:
            version = await self.reads.large_result(name, params, self.machine.store.index)
            return QueryResult(version.index, True, 0, version.rows, mode, _ALL)
        return QueryResult(answer.index, True, 0, answer.value, mode, _ALL)

    async def wait_for_change(self, name: str, params: Mapping[str, Any], min_index: int, wait_s: float) -> None:
        """See Backend.wait_for_change."""
        await self.reads.park(name, params, min_index, wait_s)

    def contact(self) -> Contact:
        """See Backend.contact."""
        return Contact(True, 0)

    def at(self, datacenter: str) -> Any:
        """There are no other datacenters."""
        if datacenter.lower() not in ("", "dc1"):
            raise NoPath.unknown(datacenter)
        return self

    def peer(self, name: str) -> Any:
        """There are no peers."""
        return RemoteBackends(_NoRoute(), self.at).peer(name)

    def query_now(self, name: str, params: Mapping[str, Any]) -> QueryResult | None:
        """See Backend.query_now."""
        answer = self.reads.query(name, params)
        return QueryResult(answer.index, True, 0, answer.value, "stale", _ALL)

    def subscribe(self, name: str, params: Mapping[str, Any] | None = None) -> AsyncIterator[ViewEvent]:
        """Follow a query's rows."""
        return self.reads.subscribe(name, params)

    async def sign_leaf(
        self, csr_pem: str, *, service: str, instance: str = "", api_names: tuple[str, ...] = ()
    ) -> str:
        """Not supported by this backend."""
        raise Refused("no certificate authority in this process", http_status=501)

    async def operator(self, rpc_name: str, params: Mapping[str, Any] | None = None) -> Any:
        """Run the operator commands that make sense for a single process."""
        if rpc_name == "status.leader":
            return self._address
        if rpc_name == rpcs.GetFederation.spec.name:
            return {
                "Datacenter": "dc1",
                "Server": self._node,
                "Links": [],
                "JoinError": "",
                "Dialable": True,
            }
        if rpc_name == "acl.write":
            asked = decode_rpc(rpcs.WriteAcl, params or {})
            command = decode_write(asked, self.secrets)
            if isinstance(command, UpsertAuthMethod | UpsertBindingRule):
                await self.logins.check(command)
            return acl_outcome(await self.apply(command, request_id=with_digest(asked.request_id, asked.digest)))
        if rpc_name == "acl.secrets":
            return self.secrets.open(decode_rpc(rpcs.OpenSecrets, params or {}).sealed)
        if rpc_name == rpcs.SealKey.spec.name:
            return await GatewayKeys(lambda: self.machine.store, self.secrets).seal(
                decode_rpc(rpcs.SealKey, params or {})
            )
        if rpc_name == rpcs.OpenKeys.spec.name:
            keys = GatewayKeys(lambda: self.machine.store, self.secrets)
            return await keys.open(decode_rpc(rpcs.OpenKeys, params or {}))
        logins = {
            rpcs.Login: self.logins.login,
            rpcs.Logout: self.logins.logout,
            rpcs.ListOidcMethods: self.logins.oidc_methods,
            rpcs.LoginUrl: self.logins.url,
            rpcs.LoginCallback: self.logins.callback,
        }
        if (kind := next((one for one in logins if one.spec.name == rpc_name), None)) is not None:
            return await cast(Any, logins[kind])(decode_rpc(kind, params or {}))
        if rpc_name == "batch.write":
            written = decode_rpc(rpcs.WriteBatch, params or {})
            return acl_outcome(await self.apply(decode_batch(written), request_id=written.request_id or None))
        if (kind := RPCS.get(rpc_name)) in self._handlers:
            return from_msgpack(to_msgpack(await self._handlers[kind](decode_rpc(kind, params or {}))), object)
        if rpc_name == rpcs.RaiseFeatureLevel.spec.name:
            return LEVEL
        if rpc_name == GetReplicationStatus.spec.name:
            return unreplicated_status("dc1")
        if rpc_name == "status.peers":
            return [self._address]
        raise Refused(
            f"operator RPC {rpc_name!r} needs a cluster; this process is a single local backend", http_status=501
        )

    async def snapshot_save(self, *, stale: bool = False) -> AsyncIterator[bytes]:
        """Yield the state in the snapshot file format."""
        async for piece in backup.save(self.machine, SnapshotHeader(self.machine.store.index, 1, {}, 0.0)):
            yield piece

    async def snapshot_restore(self, chunks: AsyncIterator[bytes], *, foreign: bool = False) -> str:
        """Replace the state."""
        decoder = SnapshotDecoder("the backup")
        self.machine.restore([chunk async for piece in chunks for chunk in decoder.feed(piece)])
        decoder.finish()
        self._index = self.machine.store.index
        self.watches.notify_all()
        return ""

    async def close(self) -> None:
        """Stop following views."""
        await self.reads.hub.close()
        await self.mesh.close()
