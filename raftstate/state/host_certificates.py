"""Which node certificate is a client agent's latest, and so may be renewed after it has expired.

A renewal ends later than the certificate that it replaces, so the end identifies the latest one. It is recorded when
the host uses it, not when it is issued: a host that misses the response can then ask again.

The exception is a certificate that was issued while all clocks were in the future. A manual rotation may replace it
with one that ends earlier. If that one expires while the host is off, its renewal is refused, and the host must
join again.
"""

from msgspec.structs import replace

from raftstate.model.rows.new_defaults import RENEW_EXPIRED_CERTIFICATES
from raftstate.state import commands as c
from raftstate.state import hosts, new_defaults
from raftstate.state.refusal import NOT_ADMITTED, Refused
from raftstate.state.step import Step
from raftstate.state.store import Store


def is_recorded(store: Store, host_id: str, expires_at: int) -> bool:
    """Whether a host is known to have used this certificate, or a later one."""
    host = store.of(hosts.Hosts).rows.get(host_id)
    return host is not None and host.certificate_expires_at >= expires_at


def record(step: Step, command: c.RecordCertificate) -> bool:
    """Record a certificate, and its host if that is unknown."""
    if is_recorded(step.store, command.id, command.expires_at):
        return False
    hosts.record(step, c.RecordHost(command.id, command.node))
    table = step.store.of(hosts.Hosts)
    return step.put(table, replace(table.rows[command.id], certificate_expires_at=command.expires_at))


def renewal_problem(store: Store, command: c.RenewExpiredCertificate) -> str:
    """Return why an expired certificate cannot be renewed; empty if it can."""
    table = store.of(hosts.Hosts)
    own = table.rows.get(command.id)
    if own is None or hosts.is_banned(store, command.id, command.node):
        return "this host is unknown, or was expelled"
    namesakes = (
        host for host in table.named(command.node) if host.names[-1] == command.node and not host.expelled_at
    )
    if any(host.certificate_expires_at > command.expires_at for host in (own, *namesakes)):
        return "a later certificate has replaced it"
    if RENEW_EXPIRED_CERTIFICATES.name not in new_defaults.in_effect(store).value:
        return f"{RENEW_EXPIRED_CERTIFICATES.name} is off in the NewDefaults of the mesh entry"
    return ""


def renew_expired(step: Step, command: c.RenewExpiredCertificate) -> bool:
    """Count a renewal, or refuse it."""
    if problem := renewal_problem(step.store, command):
        raise Refused(NOT_ADMITTED, problem)
    table = step.store.of(hosts.Hosts)
    host = table.rows[command.id]
    return step.put(table, replace(host, expired_renewals=host.expired_renewals + 1))
