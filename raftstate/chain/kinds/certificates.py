"""``inline-certificate`` and ``file-system-certificate``: what the listeners of gateways show to clients."""

from __future__ import annotations

from raftstate.chain.form import Entry, Problems
from raftstate.chain.kinds.record import Kind, Page

SEALED = "sealed:"
"""Begins a private key that is stored encrypted under the cluster key."""
CERTIFICATE_FIELD, KEY_FIELD = "Certificate", "PrivateKey"
_BEGINS, _KEY = "-----BEGIN CERTIFICATE-----", "PRIVATE KEY-----"


class CertificateEntry(Entry, frozen=True):
    """Both kinds: PEM texts in the first, paths on the gateway's host in the second."""

    certificate: str = ""
    private_key: str = ""

    needed = ("Certificate",)


class InlineEntry(CertificateEntry, frozen=True):
    """``inline-certificate``"""

    def unserved(self) -> Problems:
        if _BEGINS not in self.certificate:
            yield "Certificate", "is no PEM text: it has no 'BEGIN CERTIFICATE'"
        if self.private_key and not self.private_key.startswith(SEALED) and _KEY not in self.private_key:
            yield "PrivateKey", "is no PEM text: it has no 'BEGIN … PRIVATE KEY'"


class FilesEntry(CertificateEntry, frozen=True):
    """``file-system-certificate``"""

    def unserved(self) -> Problems:
        for field, path in (("Certificate", self.certificate), ("PrivateKey", self.private_key)):
            if "-----BEGIN" in path:
                yield field, f"must be the path of a file: a PEM text goes into an {INLINE_CERTIFICATE.name}"
            elif not path.startswith("/"):
                yield field, "must be an absolute path on the gateway's host"


INLINE_CERTIFICATE = Kind(
    "inline-certificate",
    InlineEntry,
    read="mesh",
    write="mesh",
    level=1,
    page=Page(
        label="Inline certificate",
        what="A certificate and its key, for the listeners of gateways. The key is stored encrypted and never shown.",
        fields={"Certificate": "the chain, PEM", "PrivateKey": "the key, PEM; left out, the stored one stays"},
        fresh={"Certificate": "-----BEGIN CERTIFICATE-----\n…", "PrivateKey": "-----BEGIN PRIVATE KEY-----\n…"},
    ),
)
FILE_SYSTEM_CERTIFICATE = Kind(
    "file-system-certificate",
    FilesEntry,
    read="mesh",
    write="mesh",
    level=1,
    page=Page(
        label="Certificate in files",
        what="Names the files of a certificate on the gateways' hosts, which are read again when they change.",
        fields={"Certificate": "path of the chain", "PrivateKey": "path of the key"},
        fresh={"Certificate": "/etc/lictor/site.pem", "PrivateKey": "/etc/lictor/site-key.pem"},
    ),
)
