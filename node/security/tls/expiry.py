"""Reads a certificate's validity period, issuer and DNS names, and the version of a CA bundle.

It does not use the cryptography package, which would cost an agent 7 MiB.
"""

import datetime
import hashlib
import re
import ssl
from collections.abc import Iterator
from functools import lru_cache
from itertools import islice
from pathlib import Path

import msgspec

from node.errors import PkiError
from node.security.tls.contexts import TlsFiles
from node.security.tls.wrong_datacenter import WrongDatacenter, wrong_datacenter

WARN_DAYS = 30
_SEQUENCE = 0x30
_UTC_TIME = 0x17
_GENERALIZED_TIME = 0x18
_VERSION = 0xA0
_EXTENSIONS = 0xA3
_DNS_NAME = 0x82
_SUBJECT_ALT_NAME = bytes((0x55, 0x1D, 0x11))
_KEY_ID = 0x80
_SUBJECT_KEY_ID = bytes((0x55, 0x1D, 0x0E))
_AUTHORITY_KEY_ID = bytes((0x55, 0x1D, 0x23))
_PEM = re.compile(r"-----BEGIN CERTIFICATE-----.*?-----END CERTIFICATE-----", re.DOTALL)


class Summary(msgspec.Struct, frozen=True):
    """The fields of a certificate that are read here. Names are DER."""

    issuer: bytes
    subject: bytes
    not_before: datetime.datetime
    not_after: datetime.datetime
    dns_names: tuple[str, ...]
    key_id: bytes
    issuer_key_id: bytes
    """Either ID is empty if the certificate lacks that extension."""

    def has_issued(self, other: Summary) -> bool:
        """Whether another certificate names this one as its issuer. Successive CAs differ only in their key IDs."""
        return self.subject == other.issuer and len({self.key_id, other.issuer_key_id} - {b""}) < 2


def read_certificates(path: Path) -> list[bytes]:
    """Return the certificates of a PEM file in DER format. Raises PkiError."""
    try:
        certificates = [ssl.PEM_cert_to_DER_cert(text) for text in _PEM.findall(path.read_text())]
    except (OSError, ValueError) as error:
        raise PkiError(f"certificate {path} cannot be read: {error}") from None
    if not certificates:
        raise PkiError(f"{path} holds no certificate")
    return certificates


def summary_of(path: Path) -> Summary:
    """Return the summary of the first certificate in a PEM file. Raises PkiError."""
    try:
        return parse(read_certificates(path)[0])
    except (ValueError, IndexError) as error:
        raise PkiError(f"certificate {path} cannot be read: {error}") from None


@lru_cache(maxsize=4)  # each scrape of the metrics asks for the same one
def parse(der: bytes) -> Summary:
    """Read a certificate (RFC 5280, section 4.1). Raises ValueError, IndexError."""
    issuer, fields = _element(_fields_from_issuer(der), _SEQUENCE)
    period, fields = _element(fields, _SEQUENCE)
    subject, fields = _element(fields, _SEQUENCE)
    not_before, rest = _element(period)
    not_after, _ = _element(rest)
    extensions = dict(_extensions(fields))
    names = _elements(extensions.get(_SUBJECT_ALT_NAME, b""))
    return Summary(
        issuer,
        subject,
        _time(period[0], not_before),
        _time(rest[0], not_after),
        dns_names=tuple(name.decode("ascii", "replace") for tag, name in names if tag == _DNS_NAME),
        key_id=extensions.get(_SUBJECT_KEY_ID, b""),
        issuer_key_id=dict(_elements(extensions.get(_AUTHORITY_KEY_ID, b""))).get(_KEY_ID, b""),
    )


def subject_and_key(der: bytes) -> bytes:
    """Return what stays the same when a CA's certificate is extended. Raises ValueError, IndexError."""
    _issuer, _period, subject, key = islice(_elements(_fields_from_issuer(der)), 4)
    return subject[1] + key[1]


def _fields_from_issuer(der: bytes) -> bytes:
    certificate, _ = _element(der, _SEQUENCE)
    fields, _ = _element(certificate, _SEQUENCE)
    if fields[0] == _VERSION:
        _, fields = _element(fields, _VERSION)
    for _ in range(2):  # serial number, signature algorithm
        _, fields = _element(fields)
    return fields


def _extensions(fields: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the OID and the content of each extension that is read here. ``fields``: those after the subject."""
    for extensions in (content for tag, content in _elements(fields) if tag == _EXTENSIONS):
        for _, extension in _elements(_element(extensions, _SEQUENCE)[0]):
            identifier, *_critical, value = (content for _, content in _elements(extension))
            if identifier in (_SUBJECT_ALT_NAME, _SUBJECT_KEY_ID, _AUTHORITY_KEY_ID):
                yield identifier, _element(value)[0]


def _elements(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and the content of each DER element."""
    while data:
        tag = data[0]
        (content, data) = _element(data)
        yield tag, content


def _element(data: bytes, tag: int | None = None) -> tuple[bytes, bytes]:
    """Return the content of the first DER element, and the data after it."""
    if tag is not None and data[0] != tag:
        raise ValueError(f"expected element {tag:#x}, found {data[0]:#x}")
    size = data[1]
    start = 2
    if size & 0x80:
        start = 2 + (size & 0x7F)
        size = int.from_bytes(data[2:start])
    if start + size > len(data):
        raise ValueError("the certificate is truncated")
    return data[start : start + size], data[start + size :]


def _time(tag: int, content: bytes) -> datetime.datetime:
    if tag not in (_UTC_TIME, _GENERALIZED_TIME):
        raise ValueError(f"expected a time, found element {tag:#x}")
    text = content.decode("ascii")
    if tag == _UTC_TIME:  # two digits of the year: 1950 to 2049
        text = ("19" if text[:2] >= "50" else "20") + text
    return datetime.datetime.strptime(text, "%Y%m%d%H%M%SZ").replace(tzinfo=datetime.UTC)


def trust_version(certificates: list[bytes]) -> str:
    """Return the short hash that identifies a list of trusted CAs."""
    return hashlib.sha256(b"".join(certificates)).hexdigest()[:16]


def adopted_trust_version(files: TlsFiles, node: str) -> str:
    """Return the version of the trusted CAs if the first of them signed the node's certificate; otherwise ""."""
    trusted = read_certificates(files.ca)
    return trust_version(trusted) if parse(trusted[0]).has_issued(summary_of(files.cert(node))) else ""


def datacenter_error(files: TlsFiles, node: str, datacenter: str) -> WrongDatacenter | None:
    """Return the error if a node's certificate file is for another datacenter; None if it is unreadable."""
    try:
        return wrong_datacenter(summary_of(files.cert(node)).dns_names, datacenter)
    except PkiError:
        return None


def require_better(new_pem: str, current: Path, now: datetime.datetime) -> None:
    """Raise PkiError if a certificate that is invalid by this host's clock would replace an unexpired one."""
    try:
        if summary_of(current).not_after <= now:
            return
    except PkiError:
        return
    new = parse(ssl.PEM_cert_to_DER_cert(_PEM.findall(new_pem)[0]))
    if not new.not_before <= now < new.not_after:
        raise PkiError(
            f"the new one is valid from {new.not_before:%Y-%m-%d %H:%M} to {new.not_after:%Y-%m-%d %H:%M} UTC, so "
            "the clocks of this host and the server differ; keeping the current one until they agree"
        )


def expiry_warning(not_after: datetime.datetime, now: datetime.datetime) -> str:
    """Return a warning if the certificate has expired or expires within `WARN_DAYS`; otherwise ""."""
    moment = f"{not_after:%Y-%m-%d %H:%M} UTC"
    if not_after <= now:
        return f"the node's certificate expired at {moment}"
    days = (not_after - now).days
    if days < WARN_DAYS:
        return f"the node's certificate expires in {days} day{'' if days == 1 else 's'}, at {moment}"
    return ""
