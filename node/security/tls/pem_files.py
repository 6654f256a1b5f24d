"""Loads certificate and key files. Never prompts for a passphrase; errors name the file and the cause."""

import re
import ssl
from dataclasses import dataclass, field
from pathlib import Path

from node.errors import PkiError
from node.host.paths import files_at
from node.host.pipes import rereadable
from proxy.net.memory_file import memory_file
from raftstate.model.values import pem

BYTES_MAX = 1024 * 1024
CERTIFICATE = "certificate"
KEY = "private key"
_BLOCK = {
    CERTIFICATE: re.compile(rb"-----BEGIN ([A-Z0-9]+ )?CERTIFICATE-----.*?-----END [^\n]*-----", re.DOTALL),
    KEY: re.compile(rb"-----BEGIN ([A-Z]+ )?PRIVATE KEY-----"),
}
"""Patterns for the PEM blocks of certificates and private keys (RFC 7468)."""


@dataclass(frozen=True)
class KeyPair:
    """A certificate with its chain, and its key, both PEM."""

    certificate: bytes
    key: bytes = field(repr=False)

    def load_into(self, context: ssl.SSLContext) -> None:
        """Make a context present this pair on new connections. Raises SSLError."""
        with memory_file(self.certificate) as certificate, memory_file(self.key) as key:
            context.load_cert_chain(certificate, key, password="")  # keeps OpenSSL from prompting for one

    def problem(self) -> ssl.SSLError | None:
        """Return the error that prevents a server from using this pair, or None."""
        try:
            self.load_into(ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
        except ssl.SSLError as error:
            return error
        return None


def read_key_pair(certificate: str | Path, key: str | Path) -> KeyPair:
    """Return a certificate and its matching key. Raises PkiError. Disk I/O may hang, so call this in a thread."""
    pair = KeyPair(read_pem(certificate, CERTIFICATE), read_pem(key, KEY))
    if b"ENCRYPTED" in pair.key:
        raise PkiError(
            f"{key} is encrypted, and the agent cannot prompt for a passphrase: decrypt it with `openssl pkey -in "
            f"{key} -out NEW`"
        )
    error = pair.problem()
    if error is None:
        return pair
    if error.reason in ("KEY_VALUES_MISMATCH", "NO_CERTIFICATE_ASSIGNED"):
        others = [match[0] for match in _BLOCK[CERTIFICATE].finditer(pair.certificate)][1:]
        if any(KeyPair(other, pair.key).problem() is None for other in others):
            raise PkiError(
                f"{certificate}: the first certificate must be the one for {key}, followed by the CA certificates"
            )
        raise PkiError(f"{key} is not the key of the certificate in {certificate}")
    if not error.reason:
        readable = _are_readable(pair.certificate)
        raise _damaged(key if readable else certificate)
    raise PkiError(f"{certificate} and {key} cannot be used: {error.reason.lower().replace('_', ' ')}")


def trust_file(context: ssl.SSLContext, path: str | Path) -> None:
    """Make a context trust the CA certificates in a file or directory. Raises PkiError."""
    try:
        trust_cas(context, read_cas(path))
    except ssl.SSLError:
        raise _damaged(path) from None


def read_usable_cas(path: str | Path) -> bytes:
    """Like `read_cas`, but also raises PkiError unless OpenSSL can load all of them."""
    certificates = read_cas(path)
    if not _are_readable(certificates):
        raise _damaged(path)
    return certificates


def _damaged(path: str | Path) -> PkiError:
    return PkiError(f"{path} is damaged: copy it again")


def read_cas(path: str | Path) -> bytes:
    """Return the PEM certificates in a file, or in the files of a directory. Raises PkiError."""
    try:
        files = files_at(path)
    except OSError as error:
        raise PkiError(f"{error.filename} cannot be read: {error.strerror}") from None
    if not files:
        raise PkiError(f"{path} is empty")
    return b"\n".join(read_pem(file, CERTIFICATE) for file in files)


def trust_cas(context: ssl.SSLContext, certificates: bytes) -> None:
    """Make a context trust PEM certificates. Raises SSLError."""
    with memory_file(certificates) as file:
        context.load_verify_locations(file)


def _are_readable(certificates: bytes) -> bool:
    try:
        trust_cas(ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT), certificates)
    except ssl.SSLError:
        return False
    return True


def read_pem(path: str | Path, expected: str) -> bytes:
    """Return a PEM file's blocks, without the text around them. Raises PkiError."""
    try:
        with rereadable(path).open("rb") as file:
            data = file.read(BYTES_MAX)
    except PermissionError as error:
        raise PkiError(
            f"{path} cannot be read: {error.strerror}. For a key that only root can read, see "
            "docs/reference/packages.md#keys-that-only-root-can-read"
        ) from None
    except OSError as error:
        raise PkiError(f"{path} cannot be read: {error.strerror}") from None
    if not _BLOCK[expected].search(data):
        raise PkiError(f"{path} {_diagnose(data, expected)}")
    return pem.normalized(data)


def _diagnose(data: bytes, expected: str) -> str:
    """Return what is wrong with a file that does not contain the expected PEM block."""
    other = KEY if expected == CERTIFICATE else CERTIFICATE
    if not data.strip():
        return "is empty"
    if any("-----BEGIN".encode(encoding) in data for encoding in ("utf-16-le", "utf-16-be")):
        return "is UTF-16: save it as UTF-8"
    if data[0] == 0x30:
        return (
            "is binary (DER or PKCS #12): convert it to PEM with `openssl x509`, `openssl pkey` or `openssl pkcs12`"
        )
    if _BLOCK[other].search(data):
        return f"has a {other} and no {expected}: are the two files swapped?"
    return f"has no {expected} in PEM format"
