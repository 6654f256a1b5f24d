"""Leaf certificates, their keys and CSRs. Does no I/O.

:mod:`node.agent.proxy_config.leaf` imports this module on first use, because the cryptography package takes 7 MiB
that an agent without sidecars never needs.
"""

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from node.errors import NodeError
from node.host.x509 import common_name, extension_of, key_id_of
from node.security.tls.pem_files import KeyPair
from raftstate.model.rows.certificates import Leaf
from raftstate.model.values.identity import SpiffeId
from raftstate.model.values.times import format_time


def create_csr(spiffe_id: SpiffeId, instance: str) -> tuple[str, str]:
    """Generate a P-256 key and a CSR for it. Return both in PEM."""
    key = ec.generate_private_key(ec.SECP256R1())
    name = [common_name(spiffe_id.service)]
    if instance:
        name.append(x509.NameAttribute(NameOID.USER_ID, instance))
    request = (
        x509.CertificateSigningRequestBuilder()
        .subject_name(x509.Name(name))
        .add_extension(x509.SubjectAlternativeName([x509.UniformResourceIdentifier(spiffe_id.uri())]), critical=False)
        .sign(key, hashes.SHA256())
    )
    pem = serialization.Encoding.PEM
    key_pem = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    return key_pem.decode(), request.public_bytes(pem).decode()


def build_leaf(service: str, chain_pem: str, key_pem: str, index: int, create_index: int) -> Leaf:
    """Build a leaf from a signed chain and its key. Raises NodeError if the chain is invalid."""
    try:
        certificate = x509.load_pem_x509_certificates(chain_pem.encode())[0]
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        uri = names.get_values_for_type(x509.UniformResourceIdentifier)[0]
    except (ValueError, IndexError, x509.ExtensionNotFound) as error:
        raise NodeError(f"the CA returned an invalid leaf certificate: {error}") from error
    serial = f"{certificate.serial_number:x}"
    serial = serial if len(serial) % 2 == 0 else "0" + serial
    return Leaf(
        serial_number=":".join(serial[i : i + 2] for i in range(0, len(serial), 2)),
        cert_pem=chain_pem,
        private_key_pem=key_pem,
        service=service,
        service_uri=uri,
        valid_after=format_time(certificate.not_valid_before_utc),
        valid_before=format_time(certificate.not_valid_after_utc),
        create_index=create_index,
        modify_index=index,
    )


def verified(service: str, saved: Leaf) -> Leaf:
    """Return a saved leaf if its fields, its certificate and its key agree. Raises ValueError."""
    if (error := KeyPair(saved.cert_pem.encode(), saved.private_key_pem.encode()).problem()) is not None:
        raise ValueError(f"OpenSSL rejects the certificate or its key: {error}")
    try:
        leaf = build_leaf(service, saved.cert_pem, saved.private_key_pem, saved.modify_index, saved.create_index)
        # OpenSSL compares only the public part of the key. This also checks the private part.
        serialization.load_pem_private_key(saved.private_key_pem.encode(), None)
    except Exception as error:  # cryptography's errors have no common base class
        raise ValueError("the certificate or its key is invalid") from error
    if any(getattr(saved, field) != getattr(leaf, field) for field in Leaf.__struct_fields__):
        raise ValueError("its fields do not match the certificate")
    return leaf


def hosts_of(leaf_pem: str) -> frozenset[str]:
    """Return a leaf's DNS names, wildcards and IP addresses; empty if it cannot be parsed."""
    try:
        certificate = x509.load_pem_x509_certificates(leaf_pem.encode())[0]
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except ValueError, IndexError, x509.ExtensionNotFound:
        return frozenset()
    return frozenset((*names.get_values_for_type(x509.DNSName), *map(str, names.get_values_for_type(x509.IPAddress))))


def signed_by(leaf_pem: str, root_pem: str, intermediates: tuple[str, ...] = ()) -> bool:
    """Whether the leaf's issuer is this root or one of its intermediates (by name, key identifier and signature)."""
    try:
        leaf = x509.load_pem_x509_certificates(leaf_pem.encode())[0]
    except ValueError, IndexError:
        return False
    named = extension_of(leaf, x509.AuthorityKeyIdentifier)
    for pem in (root_pem, *intermediates):
        try:
            issuer = x509.load_pem_x509_certificate(pem.encode())
            leaf.verify_directly_issued_by(issuer)
        except InvalidSignature, UnsupportedAlgorithm, ValueError, TypeError:
            continue
        if named is None or key_id_of(issuer) in (b"", named.key_identifier):
            return True
    return False
