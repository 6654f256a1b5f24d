"""``inline-certificate`` and ``file-system-certificate``: the certificates that gateway listeners serve."""

from typing import override

from raftstate.entries.kinds.definition import EditorHelp, Kind
from raftstate.entries.schema import Entry, Problems

SEALED = "sealed:"
"""The prefix of a private key that is stored encrypted under the cluster key."""
CERTIFICATE_FIELD, KEY_FIELD = "Certificate", "PrivateKey"
_CERTIFICATE_MARKER, _KEY_MARKER = "-----BEGIN CERTIFICATE-----", "PRIVATE KEY-----"


class CertificateEntry(Entry, frozen=True):
    """The fields that both kinds share. They hold PEM text if inline, otherwise paths on the gateway's host."""

    certificate: str = ""
    private_key: str = ""

    required_fields = ("Certificate",)


class InlineEntry(CertificateEntry, frozen=True):
    """``inline-certificate``"""

    @override
    def input_problems(self) -> Problems:
        if _CERTIFICATE_MARKER not in self.certificate:
            yield "Certificate", "is not in PEM format: 'BEGIN CERTIFICATE' is missing"
        if self.private_key and not self.private_key.startswith(SEALED) and _KEY_MARKER not in self.private_key:
            yield "PrivateKey", "is not in PEM format: 'BEGIN … PRIVATE KEY' is missing"


class FilesEntry(CertificateEntry, frozen=True):
    """``file-system-certificate``"""

    @override
    def input_problems(self) -> Problems:
        for field, path in (("Certificate", self.certificate), ("PrivateKey", self.private_key)):
            if "-----BEGIN" in path:
                yield field, f"must be a file path: put PEM text in an {INLINE_CERTIFICATE.name}"
            elif not path.startswith("/"):
                yield field, "must be an absolute path on the gateway's host"


INLINE_CERTIFICATE = Kind(
    "inline-certificate",
    InlineEntry,
    read="mesh",
    write="mesh",
    level=1,
    editor=EditorHelp(
        label="Inline certificate",
        description="A certificate and its key for gateway listeners. The key is stored encrypted and never shown.",
        fields={
            "Certificate": "the certificate chain in PEM format",
            "PrivateKey": "the key in PEM format; omit it to keep the stored key",
        },
        template={"Certificate": "-----BEGIN CERTIFICATE-----\n…", "PrivateKey": "-----BEGIN PRIVATE KEY-----\n…"},
    ),
)
FILE_SYSTEM_CERTIFICATE = Kind(
    "file-system-certificate",
    FilesEntry,
    read="mesh",
    write="mesh",
    level=1,
    editor=EditorHelp(
        label="File system certificate",
        description="A certificate and its key in files on the gateways' hosts, reloaded when they change.",
        fields={"Certificate": "path of the certificate chain", "PrivateKey": "path of the key"},
        template={"Certificate": "/etc/lictor/site.pem", "PrivateKey": "/etc/lictor/site-key.pem"},
    ),
)
