"""Makes each side's proxies trust the other's, without changing Consul's CA."""

from collections.abc import Iterable

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import Encoding, load_pem_private_key

from node.api.client.client import ApiClient
from node.host.x509 import issuer_key_id
from node.migration.clusters import Lictor
from node.migration.errors import MigrationError
from node.migration.snapshot import take_snapshot
from raftstate.model.rows.certificates import CARoot
from raftstate.model.values.times import format_time
from raftstate.state.commands import MirrorRoots
lazy from node.api.client.results import RootRow

SigningKey = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey


def read_roots(api: ApiClient) -> list[CARoot]:
    """Return a cluster's roots, the active one first."""
    rows = api.ca.roots().fetch()["Roots"]
    if not rows:
        raise MigrationError(f"the CA at {api.address} has no root yet: try again in a moment")
    return sorted(map(_root, rows), key=lambda root: (not root.active, root.id))


def _root(row: RootRow) -> CARoot:
    certificate = x509.load_pem_x509_certificate(row["RootCert"].encode())
    return CARoot(
        id=row["ID"],
        name=row["Name"],
        root_cert=row["RootCert"],
        intermediate_certs=tuple(row.get("IntermediateCerts") or ()),
        active=row["Active"],
        not_before=format_time(certificate.not_valid_before_utc),
        not_after=format_time(certificate.not_valid_after_utc),
    )


def trust_command(consul: ApiClient, lictor: Lictor, roots: list[CARoot]) -> MirrorRoots:
    """Return the write that stores Consul's roots, and Lictor's root as signed by Consul. Raises UserFacingError."""
    issuer = x509.load_pem_x509_certificate(roots[0].root_cert.encode())
    own = x509.load_pem_x509_certificate(read_roots(lictor.api)[0].root_cert.encode())
    key = _key_of(issuer, take_snapshot(consul).ca_keys)
    return MirrorRoots(tuple(roots), (_cross_sign(own, issuer, key), *roots[0].intermediate_certs))


def _key_of(root: x509.Certificate, candidates: Iterable[bytes]) -> SigningKey:
    for pem in candidates:
        key = load_pem_private_key(pem, None)
        if isinstance(key, SigningKey) and key.public_key() == root.public_key():
            return key
    raise MigrationError("Consul's snapshot lacks the key of its active root: only its built-in CA is supported")


def _cross_sign(root: x509.Certificate, issuer: x509.Certificate, key: SigningKey) -> str:
    builder = x509.CertificateBuilder(
        issuer_name=issuer.subject,
        subject_name=root.subject,
        public_key=root.public_key(),
        serial_number=x509.random_serial_number(),
        not_valid_before=root.not_valid_before_utc,
        not_valid_after=min(root.not_valid_after_utc, issuer.not_valid_after_utc),
        extensions=list(root.extensions),
    )
    builder = builder.add_extension(issuer_key_id(issuer), critical=False)
    return builder.sign(key, hashes.SHA256()).public_bytes(Encoding.PEM).decode()
