"""Installs the live migration from Consul."""

from functools import partial

from node.backend.protocol import migration_rpcs
from node.jobs import ServerJob
from node.server.core import ServerCore
from node.server.migration.handover_deadlines import enforce_deadlines
from node.server.migration.operations import MigrationHandlers
from node.server.migration.worker_job import MigrationWorker


def install(core: ServerCore) -> MigrationWorker:
    """Add the RPCs and the jobs. Return what runs the leader's worker process."""
    barrier = partial(core.backend.query, "migration.get")
    migration = MigrationHandlers(core.access_defaults, core.backend, core.nodes, core.secrets, barrier)
    core.handlers.add(migration_rpcs.GetMigration, migration.status)
    core.handlers.add(migration_rpcs.GetSettingsRound, migration.settings_round)
    core.handlers.add(migration_rpcs.ListWholeNodes, migration.whole_nodes)
    core.handlers.add(migration_rpcs.ListTokenVersions, migration.token_versions)
    core.handlers.add(migration_rpcs.ReportMirror, migration.report)
    core.handlers.add(migration_rpcs.WriteMigration, migration.write)
    core.lifecycle.add_job(ServerJob.HANDOVER_DEADLINES, partial(enforce_deadlines, core.replica, core.backend.apply))
    return MigrationWorker(core.replica, core.secrets)
