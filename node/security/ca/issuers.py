"""The request that an external CA signs for a root, and the checks of the chain that it returns.

The external CA certifies the root's subject and key. The mesh keeps trusting the self-signed root, and verifiers
outside the mesh build a path from the same leaves through this chain.
"""

import datetime
from itertools import product

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.serialization import Encoding

from node.errors import Refused
from node.host.x509 import canonical_name, key_id_of, key_pem
from node.security.ca.bundles import Chain, to_pem
from node.security.ca.paths import InvalidPath
from node.security.ca.signing import Signed, Signer, create_root
from node.security.ca.trials import Trials
from raftstate.clock import utc_now

WARNING_PERIOD = datetime.timedelta(days=30)
"""Having a root signed by hand can take weeks."""


def create_csr(signer: Signer) -> str:
    """Return a CSR in PEM for a root's subject, key and extensions."""
    builder = x509.CertificateSigningRequestBuilder().subject_name(signer.certificate.subject)
    for extension in signer.certificate.extensions:
        builder = builder.add_extension(extension.value, extension.critical)
    return builder.sign(signer.key, hashes.SHA256()).public_bytes(Encoding.PEM).decode()


def certificates_for(signer: Signer, bundle: Chain) -> Chain:
    """Return the certificates that another CA has issued for a root's key."""
    key = signer.key.public_key()
    return [item for item in bundle if item.public_key() == key and item.issuer != item.subject]


def signed_root(signer: Signer, bundle: Chain, trials: Trials) -> Signed:
    """Return the root as an external CA has certified it, with the best valid path in a bundle. Raises Refused.

    OpenSSL does not backtrack, so it gets one trust anchor at a time.
    """
    if not (issued := certificates_for(signer, bundle)):
        raise Refused("the chain has no certificate for the active or the next root: run `lictor ca csr` again")
    others = [item for item in bundle if item.public_key() != signer.key.public_key()]
    anchors = [item for item in others if _ends_path(item, others)]
    intermediates = [item for item in others if item not in anchors]
    if not anchors:
        issuer = issued[0].issuer.rfc4514_string()
        raise Refused(f"the chain lacks the certificate of its issuer, {issuer!r}: add it")
    paths = []
    reasons = set()
    for certificate, anchor in product(issued, anchors):
        root = _adopted(signer, certificate, trials.trust_domain)
        try:
            paths.append(trials.path(root, [certificate, *intermediates, anchor]))
        except InvalidPath as error:
            reasons.add(str(error))
    if not paths:
        raise Refused(
            f"a trial certificate does not verify against this chain ({'; '.join(sorted(reasons))}): it needs all "
            f"issuers, and a CA certificate that is valid now and allows spiffe://{trials.trust_domain} for TLS "
            "clients and servers"
        )
    best = max(paths, key=_preference)
    return Signed(_adopted(signer, best[0], trials.trust_domain), to_pem(best))


def _ends_path(certificate: x509.Certificate, bundle: Chain) -> bool:
    """Whether a certificate is a root, or the bundle has none that could have issued it."""
    issuer = canonical_name(certificate.issuer)
    subjects = [canonical_name(item.subject) for item in bundle]
    return issuer == canonical_name(certificate.subject) or issuer not in subjects


def _preference(path: Chain) -> tuple[datetime.datetime, int, datetime.datetime]:
    """Prefer the path that lasts longest, and then one through a cross-signed root, which serves clients of both."""
    return min(item.not_valid_after_utc for item in path), len(path), path[-1].not_valid_after_utc


def _adopted(signer: Signer, issued: x509.Certificate, trust_domain: str) -> Signer:
    """Return a root for the same key, with the subject and key identifier that the issuer chose.

    Leaves name their issuer by both. Even the subject's string types matter, because Go compares its bytes.
    """
    own = signer.certificate
    key_id = key_id_of(issued) or key_id_of(own)
    if issued.subject.public_bytes() == own.subject.public_bytes() and key_id == key_id_of(own):
        return signer
    root = create_root(trust_domain, signer.key, utc_now(), name=issued.subject, key_id=key_id)
    return Signer.load(root, key_pem(signer.key))


def half_life(chain: Chain) -> datetime.datetime:
    """Return the middle between the start of the first certificate and the earliest expiry."""
    start = chain[0].not_valid_before_utc
    end = min(item.not_valid_after_utc for item in chain)
    return start + (end - start) / 2


def warning_time(certificate: x509.Certificate) -> datetime.datetime:
    """Return when to warn of a certificate's expiry: `WARNING_PERIOD` before, or for its last third if shorter."""
    start = certificate.not_valid_before_utc
    end = certificate.not_valid_after_utc
    return end - min(WARNING_PERIOD, (end - start) / 3)
