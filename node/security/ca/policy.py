"""The rules for issuing or rejecting a leaf certificate. Pure.

Sources: the SPIFFE X.509-SVID standard (one URI SAN), Consul's leaf signing, and docs/architecture.md (the servers
never see a leaf's key).
"""

import re
from collections.abc import Iterable

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import NameOID

from node.config.settings import LEAF_TTL_S_MAX, LEAF_TTL_S_MIN
from node.errors import Refused
from node.host.x509 import common_name
from raftstate.model.rows.certificates import Revocation
from raftstate.model.values.address import is_ip
from raftstate.model.values.identity import InvalidSpiffeId, SpiffeId

CSR_BYTES_MAX = 16 * 1024
NAME_BYTES_MAX = 255
API_NAMES_MAX = 64
LOCAL_NAMES = ("localhost", "127.0.0.1", "::1")
"""Every certificate for an agent's API has these."""
_DNS_NAME = re.compile(r"(\*\.)?[A-Za-z0-9_.-]{1,253}")


class LeafRejected(Refused):
    """A leaf request was rejected; the message names the violated rule."""

    def __init__(self, message: str, *, reason: str = "csr", http_status: int = 400) -> None:
        super().__init__(message, reason=reason, http_status=http_status)


class LeafRequest(msgspec.Struct, frozen=True):
    """The service, instance and node that a leaf is for."""

    service: str
    instance: str
    """Empty if the leaf is for the service as a whole."""
    node: str
    """The requesting node, as its certificate names it."""


class LeafPlan(msgspec.Struct, frozen=True):
    """The content of a leaf. Only the key comes from the CSR."""

    public_key: ec.EllipticCurvePublicKey
    spiffe_id: SpiffeId | None
    """None for an agent's API, whose certificate is no identity in the mesh."""
    instance: str
    hosts: tuple[str, ...] = ()
    """The names that ingress clients use for a gateway: host names, wildcards, IP addresses."""
    optional_hosts: tuple[str, ...] = ()
    """Further names, which are left out if an external CA forbids them."""
    common_name_prefix: str = ""

    @property
    def common_name(self) -> str:
        name = self.spiffe_id.service if self.spiffe_id else "Lictor agent"
        return common_name(self.common_name_prefix + name).value


class GatewayHosts(msgspec.Struct, frozen=True):
    """The names in the leaf of an ``ingress-gateway``: those that it routes, and the unused default ones."""

    required: tuple[str, ...] = ()
    optional: tuple[str, ...] = ()


def parse_csr(csr_pem: str) -> x509.CertificateSigningRequest:
    """Parse a CSR. Raises LeafRejected."""
    if len(csr_pem.encode(errors="replace")) > CSR_BYTES_MAX:
        raise LeafRejected(f"the CSR is larger than {CSR_BYTES_MAX} bytes: send one P-256 request")
    try:
        return x509.load_pem_x509_csr(csr_pem.encode())
    except (ValueError, UnsupportedAlgorithm, UnicodeEncodeError) as error:
        raise LeafRejected(f"the CSR cannot be read as PEM: {error}") from None


def authorize(
    csr: x509.CertificateSigningRequest,
    request: LeafRequest,
    *,
    trust_domain: str,
    datacenter: str,
    registered_service: str | None,
    revocations: Iterable[Revocation],
    local_instances: Iterable[str] = (),
) -> LeafPlan:
    """Authorize a request, and return the leaf's content. Raises LeafRejected, which names the violated rule.

    `registered_service`: the service of `request.instance` on the requesting node; None if there is no such instance.
    `local_instances`: the service's instances on that node, for a leaf without an instance. Such a request is
    rejected if one of them is revoked, because the revoked instance could use the leaf.
    """
    _check_name("service", request.service)
    if request.instance:
        _check_name("instance", request.instance)
    for instance in (request.instance,) if request.instance else ("", *local_instances):
        _check_revoked(request, instance, revocations)
    _check_registered(request, registered_service)
    key = verified_public_key(csr)
    expected = SpiffeId(trust_domain=trust_domain, service=request.service, datacenter=datacenter)
    _check_san(csr, expected)
    _check_subject(csr, request)
    return LeafPlan(key, expected, request.instance)


def authorize_api(csr: x509.CertificateSigningRequest, names: tuple[str, ...], datacenter: str) -> LeafPlan:
    """Return the content of a certificate for an agent's HTTPS and xDS. Raises LeafRejected."""
    if len(names) > API_NAMES_MAX:
        raise LeafRejected(f"an agent's certificate can have at most {API_NAMES_MAX} names")
    for name in names:
        if not (is_ip(name) or _DNS_NAME.fullmatch(name)):
            raise LeafRejected(f"{name[:80]!r} is neither a DNS name nor an IP address")
        if name.lower().startswith((f"server.{datacenter.lower()}.", f"*.{datacenter.lower()}.")):
            raise LeafRejected(f"{name!r} would identify a server: remove it from auto_encrypt.dns_san")
    return LeafPlan(verified_public_key(csr), None, "", tuple(dict.fromkeys(names)))


def _check_name(kind: str, name: str) -> None:
    if not name or len(name.encode()) > NAME_BYTES_MAX or not name.isprintable() or name == "*":
        raise LeafRejected(
            f"{kind} name {name[:80]!r} is not valid in a certificate: use at most 255 bytes of printable text"
        )


def _check_revoked(request: LeafRequest, instance: str, revocations: Iterable[Revocation]) -> None:
    matches = [row for row in revocations if row.revokes(request.service, instance, request.node)]
    if not matches:
        return
    row = min(matches, key=lambda row: row.is_expired)  # one with the operator's reason, if there is any
    name = f"instance {instance!r} on {row.node}" if row.node else f"{row.kind} {row.value!r}"
    raise LeafRejected(
        f"{name} is revoked ({row.reason or 'no reason given'}): undo this with `lictor identity restore`",
        reason="revoked",
        http_status=403,
    )


def _check_registered(request: LeafRequest, registered_service: str | None) -> None:
    if not request.instance:
        return
    if registered_service is None:
        raise LeafRejected(
            f"instance {request.instance!r} is not registered on node {request.node!r}: register it there first",
            reason="not-registered",
            http_status=403,
        )
    if registered_service != request.service:
        raise LeafRejected(
            f"instance {request.instance!r} on node {request.node!r} belongs to service {registered_service!r}, not "
            f"{request.service!r}",
            reason="not-registered",
            http_status=403,
        )


def verified_public_key(csr: x509.CertificateSigningRequest) -> ec.EllipticCurvePublicKey:
    """Return the key that signed a CSR. Raises LeafRejected unless it is a P-256 key."""
    try:
        key = csr.public_key()
        valid = csr.is_signature_valid
    except (ValueError, UnsupportedAlgorithm, InvalidSignature) as error:
        raise LeafRejected(f"the CSR's key cannot be used ({error}): use a P-256 key") from None
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise LeafRejected("the CSR's key must be ECDSA on curve P-256")
    if not valid:
        raise LeafRejected("the CSR's signature does not match its key: the requester does not hold that key")
    return key


def _check_san(csr: x509.CertificateSigningRequest, expected: SpiffeId) -> None:
    try:
        names = csr.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound, x509.DuplicateExtension, ValueError:
        raise LeafRejected(f"the CSR must carry exactly one subject alternative name: URI {expected.uri()}") from None
    uris = names.get_values_for_type(x509.UniformResourceIdentifier)
    if len(list(names)) != 1 or len(uris) != 1:
        raise LeafRejected(f"the CSR must carry exactly one subject alternative name: URI {expected.uri()}")
    try:
        requested = SpiffeId.parse(uris[0])
    except (InvalidSpiffeId, ValueError) as error:
        raise LeafRejected(f"the CSR's URI is not the SPIFFE ID of a service: {error}") from None
    if requested != expected:
        raise LeafRejected(f"the CSR is for {requested.uri()}, but the request is for {expected.uri()}")


def _check_subject(csr: x509.CertificateSigningRequest, request: LeafRequest) -> None:
    uids = [str(attribute.value) for attribute in csr.subject.get_attributes_for_oid(NameOID.USER_ID)]
    if uids and uids != [request.instance]:
        raise LeafRejected(f"the CSR's subject has UID {uids}, but the request is for instance {request.instance!r}")


def clamp_ttl_s(ttl_s: float) -> float:
    """Clamp the lifetime to the allowed range; older releases stored values outside it."""
    return min(max(ttl_s, LEAF_TTL_S_MIN), LEAF_TTL_S_MAX)
