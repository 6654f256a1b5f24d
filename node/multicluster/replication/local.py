"""Access to the local datacenter, shared by a server's replication components."""

from collections.abc import Callable
from typing import Protocol

from node.backend.interface import Backend
from node.backend.state_reads.store_reads import StoreReads
from node.config.settings import ClusterConfig
from node.multicluster.replication import roles
from raftstate.model.rows.acl import Bootstrap
from raftstate.model.rows.replication import Primary, ReplicationState
from raftstate.replica.replica import Replica
from raftstate.state.commands import SetReplicationState
from raftstate.state.global_objects import global_keys, global_row
from raftstate.state.replication import STATE, is_own_host_token
from raftstate.state.replication_tables import replication_state
from raftstate.state.store import Store


class ServerBackend(Backend, Protocol):
    """See `node.server.backend.backend`."""

    replica: Replica
    reads: StoreReads

    async def catch_up(self, index: int) -> None: ...


class LocalDatacenter:
    """Reads and writes this datacenter's replication state."""

    def __init__(self, config: ClusterConfig, backend: ServerBackend, token: Callable[[], str]) -> None:
        self.name = config.datacenter.lower()
        self.configured_primary = config.primary_datacenter.lower()
        self.acl_enabled = config.acl_enabled
        self.backend = backend
        self.token = token
        """Returns the agent's ``replication`` token."""

    @property
    def store(self) -> Store:
        """The current store; a restore replaces it."""
        store: Store = self.backend.replica.machine.store
        return store

    @property
    def cluster_id(self) -> str:
        """Distinguishes this cluster from another one of the same name."""
        return self.backend.replica.cluster_id

    @property
    def state(self) -> ReplicationState:
        """The replication state, according to this server."""
        return roles.effective_state(replication_state(self.store), self.name, self.configured_primary)

    @property
    def is_replication_enabled(self) -> bool:
        """Whether this datacenter is known to share global objects with others."""
        return bool(self.configured_primary) or replication_state(self.store) is not None

    async def catch_up(self) -> None:
        """Wait until this server has applied all that the leader has. Raises NodeError."""
        result = await self.backend.query("replication.state")
        await self.backend.catch_up(result.applied_index)

    async def update(self, change: Callable[[ReplicationState], ReplicationState | None]) -> None:
        """Write the state that ``change`` derives from the current one, unless it returns None. Raises NodeError."""
        while True:
            await self.catch_up()
            current = self.state
            if (state := change(current)) is None:
                return
            applied = await self.backend.apply(SetReplicationState(state, current.modify_index))
            if applied.unwrap():
                await self.backend.catch_up(applied.index)
                return

    def primary(self) -> Primary:
        """See PrimaryRole.primary."""
        return self.state.primary

    async def outrank(self, other: Primary) -> None:
        """See PrimaryRole.outrank."""
        await self.update(lambda state: roles.outranking(state, other, self.cluster_id, self.store.index))

    async def share(self) -> None:
        """See PrimaryRole.share."""
        await self.update(lambda state: None if self.is_replication_enabled else state)

    async def follow_if_new(self, primary: Primary) -> None:
        """See PrimaryRole.follow_if_new."""
        if primary.datacenter != self.name:
            await self.update(lambda state: ReplicationState(primary, is_secondary=True) if self._is_new() else None)

    def _is_new(self) -> bool:
        if self.is_replication_enabled:
            return False
        rows = (global_row(self.store, key) for key in global_keys(self.store))
        return all(isinstance(row, Bootstrap) or is_own_host_token(self.store, row) for row in rows)

    async def wait_until(self, condition: Callable[[ReplicationState], bool], timeout_s: float) -> bool:
        """Wait for the state to meet a condition; return whether it does."""
        watches = self.backend.replica.watches
        await watches.wait((STATE,), lambda: int(condition(self.state)), 0, timeout_s)
        return condition(self.state)
