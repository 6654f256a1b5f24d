"""A server's part in a live migration: it applies the mirror's writes, and as leader remembers its reports."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Protocol

import msgspec
from msgspec.structs import replace

from node.backend.interface import Backend
from node.backend.protocol import migration_rpcs as rpcs
from node.backend.protocol.access_settings import AccessDefaults
from node.errors import BadRequest
from node.server.backend.token_secrets import TokenSecrets
from raftstate.model.rows.cluster_keys import MIGRATION_NAME
from raftstate.state import migration
from raftstate.state.commands import DelegateMigration, MigrationCommand, MirrorToken
from raftstate.state.migration_tables import CompletedHandovers, job_of, migration_of
from raftstate.state.store import Store


class Nodes(Protocol):
    """The part of `node.server.membership.known_nodes.KnownNodes` that a migration uses."""

    @property
    def store(self) -> Store:
        """The tables of the state."""

    def server_names(self) -> dict[str, str]:
        """Return each server's node name by Raft ID."""

    def agents(self) -> list[str]:
        """Return the nodes that run an agent."""


class MigrationHandlers:
    """The handlers of `node.backend.protocol.migration_rpcs`. ``barrier`` returns once the leader's state is
    current."""

    def __init__(
        self,
        defaults: Callable[[], AccessDefaults],
        backend: Backend,
        nodes: Nodes,
        secrets: TokenSecrets,
        barrier: Callable[[], Awaitable[object]],
    ) -> None:
        self._defaults = defaults
        self._backend = backend
        self._nodes = nodes
        self._secrets = secrets
        self._barrier = barrier
        self._reports: dict[rpcs.Part, rpcs.MirrorReport] = {}
        self._reported_at = 0.0

    async def status(self, _: rpcs.GetMigration) -> Any:
        """See `GetMigration`."""
        await self._barrier()
        servers = set(self._nodes.server_names().values())
        job = job_of(self._nodes.store)
        status = rpcs.MigrationStatus(
            migration_of(self._nodes.store),
            tuple(self._current_reports().values()),
            tuple(sorted(set(self._nodes.agents()) - servers)),
            self._defaults().acl_policy,
            self._defaults().intention_policy,
            is_delegated=job is not None,
            handover=job.handover if job is not None else None,
            is_handed_over=bool(self._nodes.store.of(CompletedHandovers).rows),
            awaited_servers=migration.awaited_servers(self._nodes.store, servers),
        )
        return msgspec.to_builtins(status)

    async def settings_round(self, _: rpcs.GetSettingsRound) -> str:
        """See `GetSettingsRound`."""
        report = self._current_reports().get(rpcs.Part.SETTINGS)
        return "" if report is None else report.round_id

    async def whole_nodes(self, _: rpcs.ListWholeNodes) -> Any:
        """See `ListWholeNodes`."""
        await self._barrier()
        return msgspec.to_builtins(migration.whole_nodes(self._nodes.store))

    async def token_versions(self, _: rpcs.ListTokenVersions) -> dict[str, str]:
        """See `ListTokenVersions`."""
        await self._barrier()
        return migration.token_versions(self._nodes.store)

    async def report(self, rpc: rpcs.ReportMirror) -> bool:
        """See `ReportMirror`."""
        if any(report.mirror_id != rpc.report.mirror_id for report in self._current_reports().values()):
            if rpc.report.mirror_id != rpcs.LEADERS_MIRROR:
                return False
            self._reports.clear()
        self._reports[rpc.report.part] = rpc.report
        self._reported_at = asyncio.get_running_loop().time()
        return True

    async def write(self, rpc: rpcs.WriteMigration) -> bool:
        """See `WriteMigration`."""
        try:
            command = msgspec.msgpack.decode(rpc.command, type=MigrationCommand)
        except (ValueError, RecursionError) as error:
            raise BadRequest(f"not a command of a migration: {error}") from None
        if isinstance(command, MirrorToken) and command.token is not None and rpc.secret:
            sealed = self._secrets.seal(command.token.accessor_id, rpc.secret)
            command = replace(command, token=replace(command.token, sealed_secret=sealed))
        if isinstance(command, DelegateMigration):
            command = DelegateMigration(self._seal_access(rpc.secret))
        applied = await self._backend.apply(command, request_id=rpc.request_id or None)
        return bool(applied.unwrap())

    def _seal_access(self, access: str) -> bytes:
        try:
            msgspec.json.decode(access, type=rpcs.MigrationAccess)
        except ValueError, RecursionError:
            raise BadRequest("the credentials for Consul's servers have an unknown format") from None
        return self._secrets.seal(MIGRATION_NAME, access)

    def _current_reports(self) -> dict[rpcs.Part, rpcs.MirrorReport]:
        if asyncio.get_running_loop().time() > self._reported_at + rpcs.MIRROR_TIMEOUT_S:
            self._reports.clear()
        return self._reports
