"""The operator RPCs of a live migration from Consul."""

from enum import StrEnum
from typing import override

from node.backend.protocol.declarations import OPERATOR_READ, OPERATOR_WRITE, Callers, Need, OperatorRpc, Retry, Spec
from raftstate.acl import WRITE
from raftstate.model.rows.migration import ConsulServers, Handover, Migration, WholeNode
from raftstate.model.wire import Wire

MIRROR_TIMEOUT_S = 15.0
"""A mirror that has not reported for this long counts as stopped, and a standby may take over."""
LEADERS_MIRROR = "leader"
"""The ID of the mirror that the leader runs. It replaces any other."""
ROUNDS_TO_COPY = 2
"""A change is copied once this many rounds have ended: the first may have begun before it."""
_MIRROR = Need(
    "acl", WRITE, without_acls="without ACLs, only a server accepts this: set -http-addr to one", also=OPERATOR_WRITE
)


class Part(StrEnum):
    """The parts of the mirror, which run independently."""

    CATALOG = "catalog"
    SETTINGS = "settings"


class MigrationAccess(Wire, frozen=True):
    """How the leader reaches both clusters, with the operator's credentials."""

    consul: ConsulServers
    consul_token: str = ""
    client_cert_pem: str = ""
    client_key_pem: str = ""
    lictor_token: str = ""

    @override
    def __repr__(self) -> str:
        return f"MigrationAccess({self.consul.urls})"


class MirrorReport(Wire, frozen=True):
    """The state of one part of the mirror."""

    mirror_id: str
    part: Part
    round_id: str = ""
    """Changes whenever a round has ended."""
    error: str = ""
    consul_servers: tuple[str, ...] = ()
    consul_hosts: tuple[str, ...] = ()
    """The hosts that run Consul's client agent."""
    copied_hosts: tuple[str, ...] = ()
    """The Lictor hosts that are in Consul's catalog."""
    incomplete_hosts: tuple[str, ...] = ()
    """Those of which that catalog lacks a service."""


class MigrationStatus(Wire, frozen=True):
    """The migration, and the settings that must match Consul's."""

    migration: Migration | None
    reports: tuple[MirrorReport, ...]
    """Empty if no mirror is running."""
    lictor_hosts: tuple[str, ...]
    """The hosts that run Lictor's client agent."""
    acl_default_policy: str
    """Empty if ACLs are disabled."""
    default_intention_policy: str
    is_delegated: bool = False
    handover: Handover | None = None
    """The latest one that was requested from the leader."""
    is_handed_over: bool = False
    """Whether the leader has completed a handover."""
    awaited_servers: tuple[str, ...] = ()
    """The servers that run beside Consul's, and have not taken over their services yet."""

    def report(self, part: Part) -> MirrorReport:
        """Return the latest report of a part."""
        error = "the leader has not started the mirror" if self.is_delegated else "lictor migrate run is not running"
        missing = MirrorReport("", part, error=error)
        return next((report for report in self.reports if report.part is part), missing)

    def mirror_error(self) -> str:
        """Return why the two sides may differ, or an empty string."""
        return self.report(Part.CATALOG).error or self.report(Part.SETTINGS).error


class GetMigration(OperatorRpc[MigrationStatus], frozen=True):
    """Return the status of the migration."""

    spec = Spec("migration.status", Callers.AGENTS, OPERATOR_READ, Retry.SAFE, on_leader=True, for_any_request=True)


class GetSettingsRound(OperatorRpc[str], frozen=True):
    """Return the ID of the last round in which the mirror copied Consul's settings; empty if there is none."""

    spec = Spec("migration.round", Callers.AGENTS, None, Retry.SAFE, on_leader=True)


class ListWholeNodes(OperatorRpc[list[WholeNode]], frozen=True):
    """Return the catalog, for the mirror."""

    spec = Spec("migration.nodes", Callers.AGENTS, _MIRROR, Retry.SAFE, on_leader=True)


class ListTokenVersions(OperatorRpc[dict[str, str]], frozen=True):
    """Return the versions of the copies of Consul's tokens, by accessor ID."""

    spec = Spec("migration.tokens", Callers.AGENTS, _MIRROR, Retry.SAFE, on_leader=True)


class ReportMirror(OperatorRpc[bool], frozen=True):
    """Record a report. Return False if another mirror is active."""

    spec = Spec("migration.report", Callers.AGENTS, _MIRROR, Retry.SAFE, on_leader=True)
    report: MirrorReport


class WriteMigration(OperatorRpc[bool], frozen=True):
    """Apply an encoded `MigrationCommand`, and return its result."""

    spec = Spec("migration.write", Callers.AGENTS, _MIRROR, Retry.IDEMPOTENT)
    command: bytes
    secret: str = ""
    """The secret of the token in a `MirrorToken`, or the `MigrationAccess` of a `DelegateMigration` as JSON."""
    request_id: str = ""
