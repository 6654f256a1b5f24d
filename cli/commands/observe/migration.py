"""Describes a migration for ``lictor status``."""

from collections.abc import Iterator

import msgspec

from cli.terminal.output import one_line
from node.backend.protocol.migration_rpcs import MigrationStatus, Part
from raftstate.model.rows.migration import Phase


def progress_lines(fields: object) -> Iterator[str]:
    """Yield which hosts are where, and the next step. ``fields``: a `MigrationStatus` as JSON."""
    status = msgspec.convert(fields, MigrationStatus)
    if status.migration is None:
        return
    catalog = status.report(Part.CATALOG)
    consul_hosts = ", ".join(catalog.consul_hosts) or "only its servers"
    yield f"Migration from Consul: {status.migration.phase}. Consul owns keys, sessions, ACLs and intentions."
    yield f"  On Consul: {consul_hosts if catalog.consul_servers else 'unknown'}"
    yield f"  On Lictor: {', '.join(status.lictor_hosts) or 'only its servers'}"
    if status.handover is not None and status.handover.error:
        yield f"  The last handover was cancelled: {one_line(status.handover.error)}"
    yield f"  Next step: {_next_step(status, status.migration.phase)}"


def _next_step(status: MigrationStatus, phase: Phase) -> str:
    if phase is Phase.ABORTING:
        return "lictor migrate abort"
    if phase is not Phase.RUNNING:
        return "wait for the handover; if it does not end, run lictor migrate finish again"
    if status.mirror_error():
        return "get the mirror back in sync"
    if hosts := status.report(Part.CATALOG).consul_hosts:
        return f"lictor migrate host, on {hosts[0]} or another host that runs Consul"
    return "lictor migrate finish"
