"""A CA that is not Lictor's, with certificates for hosts."""

from pathlib import Path

from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from node.security.tls.certificates import certificate_pem, generate_ca, issue_named_cert
from raftstate.clock import utc_now


class HostCa:
    def __init__(self, directory: Path, name: str) -> None:
        certificate, key = generate_ca(utc_now(), name)
        self.file = directory / f"{name}.pem"
        self.file.write_bytes(certificate_pem(certificate))
        self._key_file = directory / f"{name}-key.pem"
        self._key_file.write_bytes(key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))

    def issue(self, subject: str, *names: str) -> Path:
        """Return a file with a certificate and its key. It is valid for loopback, and for ``names``."""
        file = self.file.with_name(f"{subject}-of-{self.file.name}")
        pair = issue_named_cert(self.file, self._key_file, subject, ("localhost", "127.0.0.1", *names), 2)
        file.write_bytes(b"".join(pair))
        return file
