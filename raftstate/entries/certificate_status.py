"""The status of ``acme-certificate`` entries, as shown to users. Pure."""

import shlex
from collections.abc import Iterable, Iterator, Mapping
from datetime import datetime
from typing import Any

import msgspec

from raftstate.entries.gateway_status import Entries
from raftstate.entries.kinds.acme_certificate import ACME_CERTIFICATE, AcmeEntry
from raftstate.entries.kinds.api_gateway import API_GATEWAY, GatewayEntry
from raftstate.model.rows.acme import AcmeCertificate
from raftstate.model.values.times import expiry_date, parse_time


class CertificateStatus(msgspec.Struct, frozen=True):
    """Whether a certificate was issued, and if not, why."""

    name: str
    is_served: bool
    """Whether a valid certificate is being served."""
    problem: str = ""
    """Why the next certificate has not been issued; empty if there is no error."""
    text: str = ""
    """The status as a sentence."""
    missing_hosts: tuple[str, ...] = ()
    """The entry's hosts that the served certificate does not cover: they are new, or have failed validation."""
    expires: float = 0.0
    """When the served certificate expires, in seconds since the epoch."""
    remedy: str = ""
    """What to do if orders fail."""
    is_waiting: bool = False
    """Whether the order is still open, and waits for ``problem`` to be resolved."""


def remedy_for(name: str, entry: Mapping[str, Any], problem: str) -> str:
    """Return what to do if an entry's orders fail, which depends on the problem and on the challenge type."""
    spec = msgspec.convert(entry, AcmeEntry)
    if spec.url in problem:  # the directory itself has failed, not a challenge
        check = "check the Directory URL, and that the servers can reach it"
    elif (entry.get("DNS") or {}).get("RFC2136"):
        check = "check the name server and the TSIG key in DNS.RFC2136, and DNS.PropagationSeconds"
    elif spec.uses_dns:
        check = "check the acme_dns_hook program on every server, and DNS.PropagationSeconds"
    else:
        check = "check that its hosts resolve to the gateways"
    return f"{check}, then run lictor acme renew {shlex.quote(name)}; see docs/tasks/automatic-https.md"


def certificate_statuses(
    entries: Entries, rows: Iterable[AcmeCertificate], now: float
) -> Iterator[CertificateStatus]:
    """Yield the status of each ``acme-certificate``. ``now``: seconds since the epoch."""
    existing = {row.name: row for row in rows}
    referenced = set(referenced_certificates(entries))
    for kind, name in entries:
        if kind == ACME_CERTIFICATE.name:
            row = existing.get(name, AcmeCertificate(name))
            entry = entries[kind, name]
            status = _with_missing_hosts(
                _status(row, now, referenced=name in referenced), row, entry.get("Hosts") or ()
            )
            yield msgspec.structs.replace(status, remedy=remedy_for(name, entry, status.problem))


def _with_missing_hosts(status: CertificateStatus, row: AcmeCertificate, hosts: Iterable[str]) -> CertificateStatus:
    """Return the status with the entry's hosts that the served certificate does not cover."""
    if not status.is_served or not row.hosts:
        return status
    missing = tuple(host for host in hosts if host.lower() not in row.hosts)
    text, listing = status.text, ", ".join(missing)
    if missing:
        text = f"it does not cover {listing}: {text}" if status.problem else f"it is being ordered for {listing}"
    expires = datetime.fromisoformat(row.expires_at).timestamp()
    return msgspec.structs.replace(status, text=text, missing_hosts=missing, expires=expires)


def _status(row: AcmeCertificate, now: float, *, referenced: bool) -> CertificateStatus:
    is_served = bool(row.certificate) and datetime.fromisoformat(row.expires_at).timestamp() > now
    if row.problem and referenced:
        next_attempt = (
            f"the next attempt is at {expiry_date(parse_time(row.retry_at))}"
            if row.retry_at
            else "the order waits up to two minutes for this check to pass"
        )
        until = f"; the current certificate expires on {expiry_date(parse_time(row.expires_at))}" if is_served else ""
        return CertificateStatus(
            row.name, is_served, row.problem, f"{row.problem}; {next_attempt}{until}", is_waiting=not row.retry_at
        )
    if is_served:
        is_due = referenced and datetime.fromisoformat(row.renew_at).timestamp() <= now
        renewal = "is being renewed" if is_due else f"will be renewed around {expiry_date(parse_time(row.renew_at))}"
        text = f"it expires on {expiry_date(parse_time(row.expires_at))} and {renewal}"
        return CertificateStatus(row.name, is_served, text=text)
    return CertificateStatus(
        row.name,
        is_served,
        text="it is being ordered" if referenced else "it will be ordered once a listener refers to it",
    )


def status_field(status: CertificateStatus) -> dict[str, Any]:
    """Return the ``Status`` of an entry."""
    resource = {"Kind": ACME_CERTIFICATE.name, "Name": status.name}
    is_issued = status.is_served and not status.missing_hosts
    reason = "OrderFailed" if status.problem else "Issued" if is_issued else "Pending"
    state = "True" if is_issued else "False"
    condition = {"Type": "Issued", "Status": state, "Reason": reason, "Message": status.text, "Resource": resource}
    return {"Conditions": [condition]}


def referenced_certificates(entries: Entries, gateway: str = "", listener: str = "") -> Iterator[str]:
    """Yield the names of the ``acme-certificate`` entries that the given listener (by default, any) refers to."""
    for (kind, name), entry in entries.items():
        if kind != API_GATEWAY.name or gateway not in ("", name):
            continue
        for item in msgspec.convert(entry, GatewayEntry).listeners:
            if item.tls is not None and (not gateway or item.name == listener):
                yield from (ref.name for ref in item.tls.certificates if ref.kind == ACME_CERTIFICATE.name)


def certificate_covers(names: frozenset[str], host: str) -> bool:
    """Whether certificates with these names are valid for a host (RFC 9525), or for any host under a wildcard."""
    host = host.lower().rstrip(".")
    if "*" in host:
        return host.endswith("*") or any(name.endswith(host.lstrip("*")) for name in names)
    return host in names or f"*.{host.partition('.')[2]}" in names
