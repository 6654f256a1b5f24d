"""The states of the certificates that gateways serve, and the hosts that they cover."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import UTC, datetime
from functools import lru_cache
from typing import Any

from node.diagnosis.evidence import Evidence
from node.diagnosis.objects import DeclaredObject, Finding, failing, unknown
from node.diagnosis.problems import INFO, STOPPED
from node.traffic.merge import time_text
from raftstate.chain.kinds.api_gateway import CERTIFICATE_KINDS
from raftstate.chain.kinds.certificates import FILE_SYSTEM_CERTIFICATE, INLINE_CERTIFICATE
from raftstate.chain.references import references_of_entry
from raftstate.model import pem
from raftstate.model.observations import FILES_MAX, CertificateFile

UNUSED = "no listener uses it"


def certificates(evidence: Evidence) -> Iterator[DeclaredObject]:
    """Yield each certificate entry. Its details omit ``Hosts`` if the hosts are not known."""
    used_entries = {key for (kind, _), entry in evidence.entries.items() for key in references_of_entry(kind, entry)}
    files: dict[str, tuple[str, CertificateFile]] = {}
    is_complete = True
    for proxy in evidence.proxies:
        proxy_files = proxy.observations.files if proxy.observations is not None else ()
        is_complete &= len(proxy_files) < FILES_MAX and (not proxy.kind or proxy.observations is not None)
        for item in proxy_files:
            if item.path not in files or item.expires < files[item.path][1].expires:
                files[item.path] = proxy.node, item
    acme_statuses = {certificate.name: certificate for certificate in evidence.mesh.certificates}
    for (kind, name), entry in evidence.entries.items():
        if kind not in CERTIFICATE_KINDS:
            continue
        is_used, now = (kind, name) in used_entries, evidence.mesh.now
        if kind == INLINE_CERTIFICATE.name:
            yield _loaded_state(
                kind, name, _parse_certificate(entry.get("Certificate", "")), "", now, is_used=is_used
            )
        elif kind == FILE_SYSTEM_CERTIFICATE.name and entry.get("Certificate") in files:
            node, file = files[entry["Certificate"]]
            yield _loaded_state(kind, name, file, node, now, is_used=is_used)
        elif not is_used:
            yield DeclaredObject(kind, name, Finding(text=UNUSED))
        elif name in acme_statuses and kind != FILE_SYSTEM_CERTIFICATE.name:
            status = acme_statuses[name]  # `find_problems` already reports its problem
            finding = Finding(text=status.text)
            if not status.is_served or status.missing_hosts:
                finding = failing("certificate", f"the certificate {name}: {status.text}", status.remedy, None)
            yield DeclaredObject(kind, name, finding, details=_details(entry.get("Hosts", ()), status.expires))
        elif is_complete:
            yield DeclaredObject(
                kind, name, unknown(f"no running gateway has loaded the certificate {name}", "", None)
            )
        else:
            yield DeclaredObject(kind, name, Finding(text="its gateway does not report on it"))


def _loaded_state(
    kind: str, name: str, file: CertificateFile, node: str, now: float, *, is_used: bool
) -> DeclaredObject:
    """Return the state of a certificate that was loaded. ``node`` is empty for an inline certificate."""
    subject = f"the certificate {name}{f' on {node}' if node else ''}"
    remedy = (
        f"replace {file.path} and its key on {node}" if node else f"write the {kind} entry with a valid certificate"
    )
    level = STOPPED if is_used else INFO
    if file.error:
        return DeclaredObject(
            kind, name, failing("certificate", f"{subject} is unusable: {file.error}", remedy, level)
        )
    date = f"{datetime.fromtimestamp(file.expires, UTC):%Y-%m-%d %H:%M} UTC"
    finding = Finding(text=f"it expires on {date}" if is_used else UNUSED)
    if file.expires <= now and is_used:
        finding = failing("certificate", f"{subject} expired on {date}", remedy, node=node)
    return DeclaredObject(kind, name, finding, details=_details(file.names, file.expires))


def _details(hosts: Iterable[str], expires: float) -> dict[str, Any]:
    return {"Hosts": [host.lower() for host in hosts], "Expires": time_text(expires)}


@lru_cache(maxsize=4096)
def _parse_certificate(text: str) -> CertificateFile:
    # Imported late: client agents do not otherwise need `cryptography`.
    from cryptography import x509

    from proxy.identity.ingress_tls import names_of

    try:
        leaf = x509.load_pem_x509_certificates(pem.normalized(text.encode()))[0]
        return CertificateFile("", tuple(sorted(names_of(leaf))), leaf.not_valid_after_utc.timestamp())
    except (ValueError, x509.InvalidVersion, x509.DuplicateExtension, x509.UnsupportedGeneralNameType) as error:
        return CertificateFile("", error=str(error))


def covered_hosts(ids: Sequence[str], known: Mapping[str, DeclaredObject]) -> frozenset[str] | None:
    """Return the names in a listener's certificates; None if it has no certificates, or if any is unknown."""
    if not ids or any(id not in known or "Hosts" not in known[id].details for id in ids):
        return None
    return frozenset(host for id in ids for host in known[id].details["Hosts"])
