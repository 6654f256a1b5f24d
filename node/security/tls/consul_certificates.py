"""The TLS certificates that a Consul configuration names for its RPC port, as proof of a joining host's role.

A host signs a message of the join with its certificate's key. As in Consul, a certificate is a server's if it has the
name ``server.DATACENTER.DOMAIN``. The files are read for every use, because other tools renew them.
"""

import functools
from dataclasses import dataclass

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, padding, rsa
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from cryptography.x509 import verification

from node.config.settings import CLIENT, SERVER
from node.errors import PkiError
from node.security.tls.certificates import certificate_pem
from node.security.tls.pem_files import CERTIFICATE, read_cas, read_key_pair, read_pem

_CONTEXT = b"lictor-join-certificate/1\0"
"""Precedes every signed message, so that a signature is useless in any other protocol."""
_PSS = padding.PSS(padding.MGF1(hashes.SHA256()), padding.PSS.DIGEST_LENGTH)
_CHAIN_MAX = 8


class Signature(msgspec.Struct, frozen=True):
    """A signature, and the signer's certificate followed by its intermediates, as PEM."""

    chain: bytes
    value: bytes


@dataclass(frozen=True)
class ConsulCertificates:
    """One agent's files. Every method blocks on disk I/O, and raises PkiError."""

    ca: str
    """A file, or a directory of them."""
    cert_file: str
    key_file: str
    server_name: str
    verify_server_hostname: bool

    def own_role(self) -> str:
        """Return the role that this agent's certificate is good for; empty if it has only a CA."""
        self._roots()
        return self.verify(self.sign(b""), b"")

    def sign(self, message: bytes) -> bytes:
        """Return a signature; empty if this agent has no certificate."""
        if not self.cert_file:
            return b""
        pair = read_key_pair(self.cert_file, self.key_file)
        key = _private_key(pair.key)
        if isinstance(key, rsa.RSAPrivateKey):
            value = key.sign(_CONTEXT + message, _PSS, hashes.SHA256())
        elif isinstance(key, ec.EllipticCurvePrivateKey):
            value = key.sign(_CONTEXT + message, ec.ECDSA(hashes.SHA256()))
        else:
            raise PkiError(f"{self.key_file} is neither an RSA nor an ECDSA key")
        # Without the other blocks of the file, which may include the key.
        chain = b"".join(map(certificate_pem, _certificates(pair.certificate)))
        return msgspec.msgpack.encode(Signature(chain, value))

    def verify(self, signature: bytes, message: bytes, datacenter: str = "") -> str:
        """Return the signer's role in a datacenter, by default this agent's; empty if there is no signature."""
        if not signature:
            return ""
        try:
            signed = msgspec.msgpack.decode(signature, type=Signature)
            leaf, *intermediates = _certificates(signed.chain)[:_CHAIN_MAX]
            self._verifier().verify(leaf, intermediates)
            key = leaf.public_key()
            if isinstance(key, rsa.RSAPublicKey):
                key.verify(signed.value, _CONTEXT + message, _PSS, hashes.SHA256())
            elif isinstance(key, ec.EllipticCurvePublicKey):
                key.verify(signed.value, _CONTEXT + message, ec.ECDSA(hashes.SHA256()))
            else:
                raise PkiError("the TLS certificate has neither an RSA nor an ECDSA key")
        except verification.VerificationError as error:
            raise PkiError(f"the TLS certificate has expired, or was not issued by {self.ca} ({error})") from None
        except InvalidSignature, UnsupportedAlgorithm, ValueError, RecursionError:
            raise PkiError("the signature with the TLS certificate is invalid") from None
        return SERVER if self._has_server_name(leaf, datacenter) or not self.checks_server_name() else CLIENT

    def checks_server_name(self) -> bool:
        """Whether a server's certificate needs the name. Otherwise any will do, as in Consul."""
        if self.verify_server_hostname or not self.cert_file:
            return self.verify_server_hostname
        return self._has_server_name(_certificates(read_pem(self.cert_file, CERTIFICATE))[0])

    def _has_server_name(self, certificate: x509.Certificate, datacenter: str = "") -> bool:
        try:
            names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        except x509.ExtensionNotFound:
            return False
        _, own_datacenter, domain = self.server_name.split(".", 2)
        accepted = [f"{host}.{datacenter.lower() or own_datacenter}.{domain}" for host in ("server", "*")]
        return any(name.lower() in accepted for name in names.get_values_for_type(x509.DNSName))

    def _roots(self) -> list[x509.Certificate]:
        if not self.ca:
            raise PkiError("this server has no ca_file")
        return _certificates(read_cas(self.ca))

    def _verifier(self) -> verification.ClientVerifier:
        """Return a verifier that accepts private CAs, which rarely follow the Web PKI's profile."""
        any_extensions = verification.ExtensionPolicy.permit_all()
        is_ca = any_extensions.require_present(x509.BasicConstraints, verification.Criticality.AGNOSTIC, None)
        builder = verification.PolicyBuilder().store(verification.Store(self._roots()))
        return builder.extension_policies(ca_policy=is_ca, ee_policy=any_extensions).build_client_verifier()


def _certificates(pem: bytes) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(pem)
    except (ValueError, x509.InvalidVersion) as error:
        raise PkiError(f"a TLS certificate cannot be read: {error}") from None


@functools.lru_cache(maxsize=1)  # loading an RSA key validates it, which is slow
def _private_key(pem: bytes) -> object:
    try:
        return load_pem_private_key(pem, None)
    except (ValueError, UnsupportedAlgorithm) as error:
        raise PkiError(f"the key of the TLS certificate cannot be read: {error}") from None
