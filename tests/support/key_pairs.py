"""Self-signed certificates for keys of any type, and the forms in which people supply keys."""

from __future__ import annotations

import datetime
from dataclasses import dataclass, field
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat


@dataclass
class Pair:
    """A key, ECDSA with P-256 by default, and a certificate for it."""

    private: Any = field(default_factory=lambda: ec.generate_private_key(ec.SECP256R1()))

    def __post_init__(self) -> None:
        name, now = x509.Name.from_rfc4514_string("CN=shop.example"), datetime.datetime.now(datetime.UTC)
        builder = x509.CertificateBuilder(
            name, name, self.private.public_key(), x509.random_serial_number(), now, now + datetime.timedelta(days=90)
        )
        self.certificate = builder.sign(self.private, hashes.SHA256()).public_bytes(Encoding.PEM).decode()
        self.key: str = self.private.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
        self.combined = self.certificate + self.key
        self.secret = self.key.splitlines()[1]
        """A line of the key, to search for."""
