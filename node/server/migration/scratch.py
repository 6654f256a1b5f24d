"""A cluster's state in memory, to rehearse writes. They pass the leader's checks, but there is no Raft or disk."""

import os
import uuid
from collections.abc import AsyncIterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import msgspec

from node.backend.acl.tokens import TokenResolver
from node.backend.interface import APPLY_TIMEOUT_S, Applied, Contact, QueryResult, ReadMode, Rejection, ViewEvent
from node.backend.protocol import migration_rpcs
from node.backend.protocol import operator_rpcs as rpcs
from node.backend.protocol.access_settings import AccessDefaults
from node.backend.protocol.declarations import RPCS, decode_rpc
from node.backend.protocol.replication_rpcs import PRIMARY, GetReplicationStatus, ReplicationStatus
from node.backend.state_reads.store_reads import StoreReads, outcome
from node.config.settings import Limits
from node.errors import Refused, Unsupported
from node.security.ca.key_ring import KeyRing
from node.server.acl_management.acl_writes import AclWrites
from node.server.acl_management.batch_writes import BatchWrites
from node.server.acl_management.logins import Logins
from node.server.backend.admission import ADMITTED_TAGS, Admission
from node.server.backend.gateway_keys import GatewayKeys
from node.server.backend.key_admission import KeyAdmission
from node.server.backend.token_secrets import TokenSecrets
from node.server.migration.operations import MigrationHandlers
from raftstate.clock import utc_now
from raftstate.model.levels import LEVEL
from raftstate.model.rows.catalog import Node
from raftstate.model.wire import from_msgpack, to_msgpack
from raftstate.replica.watch import Watches
from raftstate.state import commands as c
from raftstate.state import levels, refusal
from raftstate.state.envelope import Envelope, encode_envelope
from raftstate.state.machine import StateMachine
from raftstate.state.store import Store

NODE = "lictor-rehearsal"


class ScratchCluster(msgspec.Struct, frozen=True):
    """The properties of a cluster that decide which writes it accepts."""

    datacenter: str
    acl_enabled: bool = False
    command_bytes_max: int = Limits().command_bytes_max


class ScratchBackend:
    """The `Backend` of a new cluster. ``management_secret`` is its only token. Close it after use."""

    def __init__(self, cluster: ScratchCluster) -> None:
        self._cluster = cluster
        self._machine = StateMachine()
        self._watches = Watches()
        self._reads = StoreReads(self._machine, self._watches)
        self._log_index = 1
        self.management_secret = str(uuid.uuid4())
        self.tokens = None
        if cluster.acl_enabled:
            self.tokens = TokenResolver(self, datacenter=cluster.datacenter, management_secret=self.management_secret)
        secrets = TokenSecrets(KeyRing(os.urandom(32)))
        keys = GatewayKeys(lambda: self.store, secrets)
        self._admission = Admission(lambda: self.store, KeyAdmission(lambda: self.store, keys))
        self._handlers = self._operator_handlers(secrets, keys)
        self._commit(c.KVSet(levels.KEY, b"%d" % LEVEL)).unwrap()
        # The state learns the name of its datacenter from its nodes.
        self._commit(c.CatalogRegister(node=Node(NODE, "127.0.0.1", datacenter=cluster.datacenter))).unwrap()

    def _operator_handlers(self, secrets: TokenSecrets, keys: GatewayKeys) -> dict[Any, Any]:
        defaults = AccessDefaults(is_server=True, acl_policy="deny" if self.tokens else "", intention_policy="deny")
        migration = MigrationHandlers(lambda: defaults, self, self, secrets, partial(self.query, "migration.get"))
        handlers: dict[Any, Any] = {
            rpcs.SealKey: keys.seal,
            rpcs.GetFederation: self._federation,
            GetReplicationStatus: self._replication,
            rpcs.WriteBatch: BatchWrites(self.apply, self.tokens, self._query_locally).run,
            migration_rpcs.GetMigration: migration.status,
            migration_rpcs.ListTokenVersions: migration.token_versions,
            migration_rpcs.WriteMigration: migration.write,
        }
        if self.tokens is not None:
            check = Logins(self, secrets, self._cluster.datacenter).check_settings
            writes = AclWrites(self.apply, self.tokens, secrets, Path(os.devnull), self._query_locally, check)
            handlers |= {rpcs.WriteAcl: writes.run, rpcs.OpenSecrets: writes.secrets}
        return handlers

    async def _federation(self, request: rpcs.GetFederation) -> rpcs.FederationStatus:
        datacenter = self._cluster.datacenter
        return {"Datacenter": datacenter, "Server": NODE, "Links": [], "JoinError": "", "Dialable": True}

    async def _replication(self, request: GetReplicationStatus) -> ReplicationStatus:
        return unreplicated_status(self._cluster.datacenter)

    async def aclose(self) -> None:
        """End all subscriptions."""
        await self._reads.hub.close()

    @property
    def store(self) -> Store:
        """The tables."""
        return self._machine.store

    def server_names(self) -> dict[str, str]:
        """See `KnownNodes`."""
        return {}

    def agents(self) -> list[str]:
        """See `KnownNodes`."""
        return []

    async def apply(
        self, command: c.Command, *, request_id: str | None = None, timeout_s: float = APPLY_TIMEOUT_S
    ) -> Applied:
        """See `Backend`. Raises Refused if the command is too large."""
        encoded = msgspec.Raw(to_msgpack(command))
        try:
            if command.tag() in ADMITTED_TAGS:
                async with self._admission.admitted(encoded) as admitted:
                    return self._commit(admitted, request_id or "")
        except refusal.Refused as error:
            return Applied(0, None, Rejection(error.refusal.code, error.refusal.message, error.refusal.http_status))
        return self._commit(encoded, request_id or "")

    async def apply_if_permitted(self, command: c.Command, rules: bytes, request_id: str | None) -> None:
        """See Backend.apply_if_permitted. There is no leader to ask."""

    def _commit(self, command: Any, request_id: str = "") -> Applied:
        data = encode_envelope(Envelope(request_id, utc_now().isoformat(), command))
        if len(data) > (limit := self._cluster.command_bytes_max):
            text = f"its write has {len(data)} bytes, but limits.command_bytes_max is {limit}"
            raise Refused(text, reason="too-large", http_status=413)
        self._log_index += 1
        applied = self._machine.apply(self._log_index, data)
        self._watches.notify(applied.touched)
        return outcome(applied)

    async def operator(self, rpc_name: str, params: Mapping[str, Any] | None = None) -> Any:
        """See `Reads`. It has only the RPCs that write or read the state."""
        kind = RPCS.get(rpc_name)
        if kind is None or kind not in self._handlers:
            raise Unsupported(f"unknown operator RPC {rpc_name!r} in a rehearsal")
        return from_msgpack(to_msgpack(await self._handlers[kind](decode_rpc(kind, params or {}))), object)

    async def query(
        self,
        name: str,
        params: Mapping[str, Any] | None = None,
        *,
        mode: ReadMode = "default",
        min_index: int = 0,
        wait_s: float = 0.0,
    ) -> QueryResult:
        """See `Reads`. It never blocks."""
        return self.query_now(name, params or {})

    def query_now(self, name: str, params: Mapping[str, Any]) -> QueryResult:
        """See `Backend`."""
        result = self._reads.query(name, params)
        return QueryResult(result.index, True, 0, result.value, applied_index=self.store.index)

    async def _query_locally(self, name: str, params: dict[str, Any]) -> Any:
        return self.query_now(name, params).value

    async def wait_for_change(self, name: str, params: Mapping[str, Any], min_index: int, wait_s: float) -> None:
        """See `Reads`."""
        await self._reads.park(name, params, min_index, wait_s)

    def subscribe(self, name: str, params: Mapping[str, Any] | None = None) -> AsyncIterator[ViewEvent]:
        """See `Backend`."""
        return self._reads.subscribe(name, params)

    def contact(self) -> Contact:
        """See `Reads`."""
        return Contact(True, 0)

    def at(self, datacenter: str) -> ScratchBackend:
        """See `Backend`."""
        return self if datacenter.lower() in ("", self._cluster.datacenter.lower()) else self._unsupported()

    def _unsupported(self, *arguments: Any, **options: Any) -> NoReturn:
        raise Unsupported("a rehearsal has no other clusters, certificates or snapshots")

    peer = _unsupported
    sign_leaf = _unsupported
    snapshot_save = _unsupported
    snapshot_restore = _unsupported


def unreplicated_status(datacenter: str) -> ReplicationStatus:
    """Return the status of a datacenter that is its own primary."""
    return {
        "State": PRIMARY,
        "PrimaryDatacenter": datacenter.lower(),
        "Epoch": 0,
        "ReplicatedIndex": 0,
        "LagMs": 0,
        "LastSuccess": "",
        "LastError": "",
        "LastErrorMessage": "",
        "Conflicts": [],
        "ConflictCount": 0,
        "DiscardedChanges": 0,
    }
