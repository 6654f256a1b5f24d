"""The tables of a live migration, and the fences around the data that Consul owns meanwhile."""

from typing import Any

from raftstate.errors import RaftError
from raftstate.model.rows.kv import RESERVED_PREFIX, Session
from raftstate.model.rows.migration import HandedOver, Handover, Migration, MigrationJob
from raftstate.state import commands as c
from raftstate.state.refusal import CONFLICT, Refused
from raftstate.state.store import Store
from raftstate.state.table import Table

_NOT_FORWARDED = (
    "Consul owns keys and sessions until the migration is finished, but the agent did not forward this request: "
    "repeat it, and upgrade the agent if that fails too"
)


class Migrations(Table[str, Migration]):
    """The migration: one row or none."""

    name = "migration"
    row_type = Migration
    keyed_by = ""
    since_level = 4


class MigrationJobs(Table[str, MigrationJob]):
    """The leader's job: one row or none. It is apart from the migration, which every agent may read."""

    name = "migration-job"
    row_type = MigrationJob
    keyed_by = ""
    since_level = 5


class CompletedHandovers(Table[str, HandedOver]):
    """One row or none."""

    name = "migration-completed"
    row_type = HandedOver
    keyed_by = ""
    since_level = 5


class StagedSessions(Table[str, Session]):
    """Consul's sessions during a handover. They cannot expire here."""

    name = "staged-sessions"
    row_type = Session
    since_level = 4


class OwnedByConsul(RaftError):
    """A query asked for data that only Consul has."""


def migration_of(store: Store) -> Migration | None:
    """Return the migration in progress."""
    return store.of(Migrations).rows.get("")


def job_of(store: Store) -> MigrationJob | None:
    """Return the leader's job in the migration."""
    return store.of(MigrationJobs).rows.get("")


def handover_in_progress(store: Store) -> Handover | None:
    """Return the handover that the leader is responsible for."""
    migration = migration_of(store)
    job = job_of(store)
    if migration is None or job is None or job.handover is None:
        return None
    return job.handover if job.handover.attempt == migration.attempt else None


def forget_job(restored: Store) -> None:
    """Keep the leader of a cluster that is restored from a backup from writing to Consul's catalog."""
    restored.of(MigrationJobs).remove("")


def fence_read(store: Store, key: str) -> None:
    """Raise OwnedByConsul instead of letting a key, or the keys with this prefix, appear to be missing."""
    if migration_of(store) is not None and not key.startswith(RESERVED_PREFIX):
        raise OwnedByConsul(_NOT_FORWARDED)


def fence_write(store: Store, command: Any) -> None:
    """Raise Refused for a command that would make Lictor a second owner, or break the trust between both sides."""
    if migration_of(store) is None:
        return
    if isinstance(command, c.AddCARoot | c.RetireCARoot | c.ReplaceLeakedRoots | c.Revoke | c.RevokeOnNode):
        raise Refused(CONFLICT, "Consul's proxies would not learn of this change: finish the migration first")
    if _uses_shared_data(command):
        raise Refused(CONFLICT, _NOT_FORWARDED)


def _uses_shared_data(command: Any) -> bool:
    match command:
        case c.KVSet() | c.KVCas() | c.KVDelete() | c.KVLock() | c.KVUnlock() | c.TxnKV():
            return not command.key.startswith(RESERVED_PREFIX)
        case c.KVDeleteTree():
            return not command.prefix.startswith(RESERVED_PREFIX)
        case c.Txn():
            return any(map(_uses_shared_data, command.ops))
        case c.Batch():
            return any(_uses_shared_data(change.command) for change in command.changes)
    return isinstance(command, c.SessionCreate | c.SessionRenew | c.SessionDestroy)
