"""Decides what a Consul server's host must do in each state of the migration. Pure."""

from enum import Enum, auto

from node.backend.protocol.migration_rpcs import MigrationStatus
from raftstate.model.rows.migration import Phase, Stage


class Duty(Enum):
    """In the order of a handover. A cancellation leads back to the first."""

    RUN_CONSUL = auto()
    PREPARE = auto()
    """Copy Consul's configuration again, because it may have changed since ``lictor migrate start``."""
    HOLD_CLIENTS = auto()
    """Keep this host's programs from writing to Consul, which would cancel the handover."""
    STOP_CONSUL = auto()
    TAKE_OVER = auto()
    """Restart Lictor's server with Consul's ports and services."""


def duty_of(status: MigrationStatus) -> Duty:
    """Return the duty of every server's host."""
    if status.migration is None:
        return Duty.TAKE_OVER if status.is_handed_over else Duty.RUN_CONSUL
    handover = status.handover
    if handover is None or handover.attempt != status.migration.attempt:
        return Duty.RUN_CONSUL
    if handover.stage in (Stage.STOPPING, Stage.STOPPED):
        return Duty.STOP_CONSUL
    return Duty.PREPARE if status.migration.phase is Phase.RUNNING else Duty.HOLD_CLIENTS
