"""Self-signed certificates for keys of any type, and the forms in which people supply keys."""

import datetime
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

RSA_EXPONENT = 65537


def _prime_pairs() -> Iterator[tuple[int, int]]:
    primes: list[int] = []
    while True:
        numbers = rsa.generate_private_key(RSA_EXPONENT, 2048).private_numbers()
        for prime in (numbers.p, numbers.q):
            yield from ((prime, earlier) for earlier in primes)
            primes.append(prime)


_PRIME_PAIRS = _prime_pairs()


def rsa_key() -> rsa.RSAPrivateKey:
    """Return a new 2048-bit key. Finding primes is slow, so keys share them, which is acceptable only in tests."""
    p, q = next(_PRIME_PAIRS)
    d = rsa.rsa_recover_private_exponent(RSA_EXPONENT, p, q)
    coefficients = (rsa.rsa_crt_dmp1(d, p), rsa.rsa_crt_dmq1(d, q), rsa.rsa_crt_iqmp(p, q))
    numbers = rsa.RSAPrivateNumbers(p, q, d, *coefficients, rsa.RSAPublicNumbers(RSA_EXPONENT, p * q))
    return numbers.private_key(unsafe_skip_rsa_key_validation=True)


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
