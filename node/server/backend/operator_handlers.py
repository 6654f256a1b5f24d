"""The operator RPCs that a server implements, and how they reach the leader."""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from typing import Any

import msgspec

from node.backend.acl.token_versions import record_write, unconfirmed_versions
from node.backend.protocol import operator_rpcs as rpcs
from node.backend.protocol import wire
from node.backend.protocol.callers import ActingFor, Caller
from node.backend.protocol.declarations import OperatorRpc, Params, Retry, decode_rpc, spec_of, with_request_id
from node.backend.protocol.wire import OperatorRequest, RestoreRequest, encode
from node.backend.rpc import transfer
from node.backend.rpc.client import ClientConnection
from node.backend.rpc.simulated_partitions import FaultFilter
from node.errors import BadRequest, NodeError, NoLeader, Refused, TimedOut, UnknownOutcome, Unreachable, Unsupported
from node.observability.audit_log.events import Events
from node.security.ca.key_ring import SealError
from node.server.backend.feature_level import FeatureLevel
from node.server.backend.leader_route import LeaderRoute, translate
from node.server.backend.raft_servers import raft_servers
from node.server.lineage.recoveries import RecoveredState, Recoveries
from raftstate.errors import NotLeader, RaftError
from raftstate.model.rows.cluster_keys import NODE_CA_KEY
from raftstate.model.rows.external_signer import ExternalSigner, external_signer, restore_warning
from raftstate.model.rows.kv import KVEntry
from raftstate.model.wire import to_msgpack
from raftstate.replica.replica import Replica
from raftstate.replica.types import RaftStatus
from raftstate.state.certificate_authority import active_root, external_ca, trust_domain_of
from raftstate.state.leaked_roots import predates_leak
from raftstate.state.machine import StateMachine
from raftstate.state.snapshot import Restorer
from raftstate.state.store import Store
lazy from node.server.backend.dead_servers import DeadServers
lazy from node.server.mesh_ca.authority import MeshCa

log = logging.getLogger("lictor.ca")

OPERATOR_TIMEOUT_S = 30.0
"""The least time for which a server tries to run an RPC on the leader."""
RESPONSE_S = 5.0
"""Part of an RPC's timeout that is left for the response to reach a client agent."""
_COUNTED_TABLES = ("nodes", "services", "checks", "intentions", "kv", "sessions", "config_entries", "tokens")


class OperatorHandlers:
    """Runs operator RPCs on this server, or on the leader if they require it."""

    def __init__(
        self,
        replica: Replica,
        route: LeaderRoute,
        authority: MeshCa,
        faults: FaultFilter,
        level: FeatureLevel,
        events: Events,
        recoveries: Recoveries,
        *,
        health: Callable[[], rpcs.AutopilotHealth],
        autopilot: Callable[[], rpcs.AutopilotSettings],
        names: Callable[[], dict[str, str]] = dict,
        dead_servers: Callable[[], DeadServers],
    ) -> None:
        """``names`` returns the servers' node names by Raft ID."""
        self._dead_servers = dead_servers
        self._replica = replica
        self._route = route
        self._authority = authority
        self._faults = faults
        self._health = health
        self._autopilot = autopilot
        self._names = names
        self._level = level
        self._events = events
        self._recoveries = recoveries
        self.on_restored: Callable[[KVEntry | None], Awaitable[None]] | None = None
        """Called on the leader after a restore, with the backup's node CA."""
        self.around_restore: Callable[[], AbstractAsyncContextManager[None]] = nullcontext
        """Entered on the leader for the duration of a restore."""
        self._handlers: dict[str, Callable[[Params], Awaitable[Any]]] = {}
        self.add(rpcs.GetRaftConfiguration, self._configuration)
        self.add(rpcs.RemovePeer, self._remove_peer)
        self.add(rpcs.Leave, self._leave)
        self.add(rpcs.TransferLeader, self._transfer_leader)
        self.add(rpcs.GetAutopilotHealth, self._autopilot_health)
        self.add(rpcs.GetAutopilotSettings, self._autopilot_settings)
        self.add(rpcs.GetRaftStatus, self._raft_status)
        self.add(rpcs.LeaderAddress, self._leader_address)
        self.add(rpcs.PeerAddresses, self._peer_addresses)
        self.add(rpcs.Block, self._block)
        self.add(rpcs.GetKnownServers, self._servers)
        self.add(rpcs.GetRowCounts, self._state_rows)

    def add[V: OperatorRpc[Any]](self, kind: type[V], run: Callable[[V], Awaitable[Any]]) -> None:
        """Add the handler of an RPC."""
        self._handlers[kind.spec.name] = lambda params: run(decode_rpc(kind, params))

    async def run(self, request: OperatorRequest) -> bytes:
        """Run an RPC; return its value as MessagePack. Raises Unsupported for an unknown one."""
        with ActingFor(request.caller):
            return await self._events.run_rpc(request, self._run)

    async def _run(self, request: OperatorRequest) -> bytes:
        handler = self._handlers.get(request.rpc_name)
        if handler is None:
            raise Unsupported(
                f"unknown operator RPC {request.rpc_name!r}; known: {', '.join(sorted(self._handlers))}"
            )
        spec = spec_of(request.rpc_name, request.params)
        if not spec.on_leader:
            try:
                return to_msgpack(await handler(request.params))
            except RaftError as error:
                raise translate(error) from None

        params = with_request_id(request.rpc_name, request.params)
        versions = unconfirmed_versions()

        async def run_locally(remaining_s: float) -> bytes:
            return to_msgpack(await handler(params))

        async def forward_to_leader(leader: ClientConnection, remaining_s: float) -> bytes:
            forward = encode(msgspec.structs.replace(request, params=params, forwarded=True, token_versions=versions))
            try:
                return await leader.call(wire.OPERATOR, forward, remaining_s)
            except Unreachable, TimedOut, UnknownOutcome:
                params.setdefault("asked", leader.peer.node)  # the wire name of `previous_leader`
                raise

        response = await self._route.run(
            run_locally,
            forward_to_leader,
            timeout_s=max(OPERATOR_TIMEOUT_S, spec.timeout_s - RESPONSE_S),
            write=spec.retry is not Retry.SAFE,
            forwarded=request.forwarded,
            token_versions=versions,
        )
        if spec.retry is not Retry.SAFE:
            record_write()
        return response

    def _id_of(self, server: str) -> str:
        """Return the Raft ID of a server, given its ID or node name."""
        names = self._names()
        return server if server in names else next((id for id, name in names.items() if name == server), server)

    # -- leader RPCs -----------------------------------------------------------------------------------------------

    async def _configuration(self, request: rpcs.GetRaftConfiguration) -> rpcs.RaftConfiguration:
        await self._replica.reads.barrier("consistent" if request.consistent else "default")
        members = ((member.id, member.address, member.voter) for member in self._replica.members())
        status = self._replica.status()
        servers = raft_servers(members, self._replica.leader, self._names(), status.last_index, status.lag)
        return {"Servers": servers, "Index": status.commit_index}

    async def _remove_peer(self, request: rpcs.RemovePeer) -> None:
        if not request.id and not request.address:
            raise BadRequest(f"{request.spec.name} needs id or address")
        members = self._replica.members()
        if request.id:
            matches = [member for member in members if member.id == self._id_of(request.id)]
        else:
            matches = [member for member in members if member.address == request.address]
        if not matches and request.id in self._dead_servers():
            await self._remove(request.id)  # autopilot was faster
            return
        if not matches and request.previous_leader:
            return  # an earlier attempt, whose response was lost, already removed it
        if not matches:
            known = ", ".join(f"{member.id} ({member.address})" for member in members)
            advice = "If autopilot has removed it, pass its ID to keep it from returning"
            raise Refused(f"no such server in the raft configuration, which has {known}. {advice}", http_status=404)
        await self._remove(matches[0].id, force=request.force)

    async def _leave(self, request: rpcs.Leave) -> None:
        """Return only once a quorum confirms that this server's removal is committed."""
        await self._replica.reads.barrier("consistent")
        await self._remove(request.id)

    async def _remove(self, server: str, *, force: bool = False) -> None:
        """Remove a server so that it stays out until it restarts."""
        await self._replica.membership.remove(server, force=force)
        await self._dead_servers().discard(server)

    async def _transfer_leader(self, request: rpcs.TransferLeader) -> None:
        target = self._id_of(request.id) if request.id else None
        voters = [member.id for member in self._replica.members() if member.voter]
        if target is not None and target not in voters:
            raise Refused(f"{target!r} is not a voter; the voters are: {', '.join(voters)}", http_status=400)
        # The connection to the old leader closes when it steps down, so an attempt whose response was lost may have
        # succeeded. Repeating it on the new leader would move leadership back.
        already_transferred = target is None and request.previous_leader not in ("", self._replica.id)
        if not already_transferred and target != self._replica.leader:
            await self._replica.membership.transfer_leadership(target)

    async def _autopilot_health(self, request: rpcs.GetAutopilotHealth) -> rpcs.AutopilotHealth:
        if not request.stale:
            await self._replica.reads.barrier("default")
        elif not self._replica.is_leader:
            raise NotLeader(self._replica.leader)
        return self._health()

    async def _autopilot_settings(self, request: rpcs.GetAutopilotSettings) -> rpcs.AutopilotSettings:
        await self._replica.reads.barrier("default")
        return self._autopilot()

    # -- local RPCs ------------------------------------------------------------------------------------------------

    async def _raft_status(self, request: rpcs.GetRaftStatus) -> rpcs.RaftStatus:
        replica = self._replica
        names = self._names()
        if replica.started:
            status = replica.status()
        else:  # it has no cluster state yet
            status = RaftStatus(replica.id, "waiting", failure=replica.wait_reason)
        return {
            "id": status.id,
            "state": status.role,
            "term": status.term,
            "leader": status.leader or "",
            "commit_index": status.commit_index,
            "applied_index": status.applied_index,
            "first_index": status.first_index,
            "last_index": status.last_index,
            "durable_index": status.durable_index,
            "snapshot_index": status.snapshot_index,
            "last_contact_ms": status.last_contact_ms,
            "lag": status.lag,
            "failure": status.failure or "",
            "cluster_id": status.cluster_id,
            "members": [
                {
                    "id": member.id,
                    "address": member.address,
                    "voter": member.voter,
                    "node": names.get(member.id, member.id),
                }
                for member in status.members
            ],
        }

    async def _leader_address(self, request: rpcs.LeaderAddress) -> str:
        leader = self._replica.leader
        return (self._route.address_of(leader) or "") if leader is not None else ""

    async def _peer_addresses(self, request: rpcs.PeerAddresses) -> list[str]:
        return [member.address for member in self._replica.members() if member.voter]

    async def _block(self, request: rpcs.Block) -> rpcs.Blocked:
        return {"Blocked": self._faults.block(list(map(self._id_of, request.peers)), one_way=request.one_way)}

    async def _state_rows(self, request: rpcs.GetRowCounts) -> dict[str, int]:
        """Return the row counts of the state's larger tables."""
        machine = self._replica.machine
        assert isinstance(machine, StateMachine)
        return {table: len(getattr(machine.store, table).rows) for table in _COUNTED_TABLES}

    async def _servers(self, request: rpcs.GetKnownServers) -> rpcs.KnownServers:
        names = self._names()
        return {
            "Servers": [
                {"Node": names.get(member.id, member.id), "Address": member.address}
                for member in self._replica.current_members()
            ],
            "Connected": self._replica.id,
        }

    # -- snapshots -------------------------------------------------------------------------------------------------

    async def snapshot_save(self, caller: Caller | None, *, forwarded: bool, stale: bool) -> AsyncIterator[bytes]:
        """Yield a snapshot taken on the leader, or on this server if it may be ``stale``."""
        is_recorded = forwarded
        async for chunk in self._save(forwarded=forwarded, stale=stale):
            if not is_recorded:  # before the first byte, because the caller may never read the last
                is_recorded = True
                self._events.snapshot_saved(caller)
            yield chunk

    async def _save(self, *, forwarded: bool, stale: bool) -> AsyncIterator[bytes]:
        # A new server, or one whose disk was erased, votes only once it has the state.
        is_voter = any(member.voter and member.id == self._replica.id for member in self._replica.current_members())
        if (stale and is_voter) or self._replica.is_leader:
            try:
                await self._replica.reads.barrier("stale" if stale else "consistent")
                async for chunk in self._replica.save_snapshot():
                    yield chunk
            except RaftError as error:
                raise translate(error) from error
            return
        connection = await self._leader_connection(forwarded)
        async for chunk in transfer.download(connection, wire.SNAPSHOT_SAVE, encode(wire.SaveRequest())):
            yield chunk

    async def snapshot_restore(
        self, chunks: AsyncIterator[bytes], caller: Caller | None, *, forwarded: bool, foreign: bool = False
    ) -> str:
        """Send a snapshot to the leader, which replaces the cluster's state with it. See Backend.snapshot_restore.

        Raises Refused if the snapshot is from another cluster and ``foreign`` is not set, if its CA key cannot be
        used here, or if one of this cluster's servers is too old for its contents.
        """
        with nullcontext() if forwarded else self._events.restoring(caller):
            return await self._restore(chunks, caller, forwarded=forwarded, foreign=foreign)

    async def _restore(
        self, chunks: AsyncIterator[bytes], caller: Caller | None, *, forwarded: bool, foreign: bool
    ) -> str:
        if self._replica.is_leader:
            outdated = await self._level.prepare_restore()
            machine = self._replica.machine
            assert isinstance(machine, StateMachine)
            before = _external_signer(machine.store)
            saved_node_ca: KVEntry | None = None
            lineage = self._recoveries.current()
            backup = RecoveredState((), {})

            def admit(restorer: Restorer) -> None:
                nonlocal saved_node_ca, backup
                backup = RecoveredState.of(restorer.store)
                saved_node_ca = restorer.store.kv.rows.get(NODE_CA_KEY)
                self._level.admit_backup(restorer.store, outdated)
                if not foreign:
                    self._reject_foreign_snapshot(restorer.store)
                _reject_leaked_roots(restorer.store, machine.store)
                try:
                    self._authority.check_usable(restorer.store)
                except SealError as error:
                    raise Refused(
                        f"this cluster's CA could not sign certificates after the restore: {error}",
                        reason="ca-seal",
                        http_status=409,
                    ) from error

            async with self.around_restore():
                try:
                    await self._replica.restore_snapshot(
                        chunks, admit=admit, note=lambda: self._events.restore_note(caller)
                    )
                except RaftError as error:
                    raise translate(error) from error
                if warning := restore_warning(before, _external_signer(machine.store)):
                    log.warning("ca: %s", warning)
                await self._finish_restore(saved_node_ca)
            return await self._recoveries.after_restore(lineage, backup)
        connection = await self._leader_connection(forwarded)
        request = encode(RestoreRequest(foreign, caller=caller))
        return wire.running_original(await transfer.upload(connection, wire.SNAPSHOT_RESTORE, request, chunks))

    async def _finish_restore(self, saved_node_ca: KVEntry | None) -> None:
        try:
            if self.on_restored is not None:
                await self.on_restored(saved_node_ca)
        except NodeError as error:
            raise UnknownOutcome(f"the data was restored, but not the node CA ({error}): restore again") from error

    def _reject_foreign_snapshot(self, store: Store) -> None:
        """Raise Refused for another cluster's state: its roots would invalidate every sidecar's certificate."""
        machine = self._replica.machine
        assert isinstance(machine, StateMachine)
        ours = trust_domain_of(machine.store)
        theirs = trust_domain_of(store)
        if ours and theirs and theirs != ours:
            raise Refused(
                f"this is a snapshot of another cluster: its trust domain is {theirs}, this cluster's is {ours}. To "
                "restore its identities, root certificates and intentions anyway, repeat the same command with "
                "-foreign, or add ?foreign=true to the request",
                reason="foreign-snapshot",
                http_status=409,
            )

    async def _leader_connection(self, forwarded: bool) -> Any:
        if forwarded:
            raise NoLeader(leader=self._replica.leader)
        return await self._route.connection(OPERATOR_TIMEOUT_S)


def _external_signer(store: Store) -> ExternalSigner:
    root = active_root(store)
    return external_signer(external_ca(store).provider, root.external_chain if root else "")


def _reject_leaked_roots(backup: Store, current: Store) -> None:
    """Raise Refused if a restore would bring back leaked roots. In their own trust domain, it keeps the new ones."""
    if trust_domain_of(backup) not in ("", trust_domain_of(current)) and predates_leak(backup, current):
        raise Refused(
            "this snapshot's mesh roots have leaked, and this cluster has lost their replacement by restoring a "
            "foreign snapshot. First restore a snapshot from after `lictor ca rotate -leaked`, and then this one. "
            "Without one, rebuild the servers from this one, and run that command again",
            reason="leaked-roots",
            http_status=409,
        )
