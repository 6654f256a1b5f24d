"""The mesh CA's data: roots, leaf certificates, revocations and configuration."""

from collections.abc import Mapping
from typing import Any, ClassVar

from msgspec import UNSET, UnsetType

from raftstate.model.rows.hosts import is_expulsion_reason
from raftstate.model.wire import Row, Wire


class CARoot(Row, frozen=True):
    """A root certificate in the trust bundle. Exactly one root is active (signs new leaves)."""

    field_levels: ClassVar[Mapping[str, int]] = {"external_chain": 3, "consul_chain": 5, "renewed_at": 6}
    id: str
    """Lower-case hex SHA-1 of the certificate, with ``:`` between bytes, as in Consul."""
    name: str
    root_cert: str
    """In PEM format."""
    intermediate_certs: tuple[str, ...] = ()
    """This root's cross-signed certificate in PEM format, present while an older root is still trusted."""
    serial_number: int = 0
    signing_key_id: str = ""
    active: bool = False
    not_before: str = ""
    not_after: str = ""
    external_chain: str = ""
    """In PEM format: an external CA's certificate for this subject and key, then its issuers. Proxies trust none."""
    consul_chain: tuple[str, ...] = ()
    """After a migration: the cross-signed certificates from this root to Consul's, which clients may have in their
    CA files. Proxies do not trust that root."""
    renewed_at: str = ""
    """When an automatic rotation created it. Its predecessor then stays trusted until it expires."""


class CARoots(Wire, frozen=True):
    """The trust bundle, as returned by ``/v1/connect/ca/roots``."""

    active_root_id: str = ""
    trust_domain: str = ""
    roots: tuple[CARoot, ...] = ()
    is_migrating: bool | UnsetType = UNSET
    """Set during a live migration from Consul. It is here so that agents need not watch anything else."""


# The steps of a `RootLeak`.
RENEWING = "renewing"
"""The proxies get certificates from the new root. They still trust the leaked ones."""
DROPPING = "dropping"
"""The leaked roots are retired, but some proxy or linked cluster may not know that yet."""
REPLACED = "replaced"


class RootLeak(Row, frozen=True):
    """The latest replacement of leaked roots. The row stays, so that a restore does not bring them back."""

    number: int
    """Counts the replacements."""
    root_ids: tuple[str, ...]
    step: str = RENEWING
    is_forced: bool = False
    """Whether the roots are retired even if some proxy has no new certificate."""
    trust_domain: str = ""


class Leaf(Row, frozen=True):
    """A leaf certificate and its key, as returned by ``/v1/agent/connect/ca/leaf/:service`` (loopback only)."""

    serial_number: str
    cert_pem: str
    """The leaf certificate followed by any intermediate, in PEM format."""
    private_key_pem: str
    service: str
    service_uri: str
    valid_after: str
    valid_before: str


EXPIRED_REASON = "an expired certificate of this instance"
"""The reason in the rows that only end open connections, and that linked clusters therefore need only for a while."""
RevocationKey = tuple[str, str, str]
"""(kind, service, value)"""


class Revocation(Row, frozen=True):
    """A revoked identity. ``kind`` is ``instance``, ``service`` or ``serial``; ``value`` names it.

    For ``instance``, ``value`` matches that instance ID in any service, unless ``service`` is set. A ``serial`` that
    ends with ``*`` matches all certificates of an expelled host; see `raftstate.model.rows.hosts`.

    An instance on one node is revoked by a ``serial`` row for each of its certificates, which every proxy enforces.
    These rows have ``node`` and ``service_id``, so that the instance gets no new certificate. Their ``service``
    repeats the instance's ID, which keeps them apart from a revocation of the same certificate by its serial number.
    """

    field_levels: ClassVar[Mapping[str, int]] = {"node": 5, "service_id": 5}
    kind: str
    value: str
    service: str = ""
    reason: str = ""
    created_at: str = ""
    node: str = ""
    service_id: str = ""

    @property
    def key(self) -> RevocationKey:
        return self.kind, self.service, self.value

    def published(self) -> Revocation:
        """Return what linked clusters get. Envoy needs the node, as it cannot check an upstream's serial number.

        For an expelled host, only the reason names the node. Other reasons stay in this cluster.
        """
        reason = self.reason if is_expulsion_reason(self.reason) else ""
        return Revocation(self.kind, self.value, self.service or self.service_id, reason, node=self.node)

    @property
    def is_expired(self) -> bool:
        """Whether it revokes a certificate that had already expired."""
        return bool(self.node) and self.reason == EXPIRED_REASON

    def revokes(self, service: str, instance: str, node: str = "") -> bool:
        """Whether it applies to an instance, whatever its certificate. ``instance`` and ``node`` may be unknown."""
        if self.kind == "service":
            return self.value == service
        if self.kind == "instance":
            return instance != "" and self.value == instance and self.service in ("", service)
        return self.is_for(node, instance)

    def is_for(self, node: str, instance: str) -> bool:
        """Whether it revokes this instance, and none with its ID on other nodes."""
        return bool(self.node) and (self.node, self.service or self.service_id) == (node, instance)


class CAConfig(Row, frozen=True):
    """The CA configuration, as returned by ``/v1/connect/ca/configuration``, plus the trust domain."""

    provider: str = "consul"
    config: dict[str, Any] = {}
    state: dict[str, str] = {}
    force_without_cross_signing: bool = False
    trust_domain: str = ""
    """Generated with the first configuration and never changed."""


class ExternalCaState(Row, frozen=True):
    """Who signs the active root besides itself. A cluster has this row once it has used an external CA."""

    provider: str = ""
    """``vault``, ``manual``, or empty for nobody."""
    vault: dict[str, Any] = {}
    """Vault's settings as the API shows them, without secrets."""
    sealed_vault: bytes = b""
    """The settings that are used."""
    sealed_next_key: bytes = b""
    """The key of a root that waits for its certificate. The root is created on activation, and ages from then."""
    error: str = ""
    """Why the last request to Vault failed."""
    token_issued: float = 0.0
    token_expires: float = 0.0
    """When Vault's token ends despite renewals, in seconds since the epoch. Both are 0 if no end is known."""


class SigningMaterial(Wire, frozen=True):
    """The active root and its encrypted key. Only the CA on a server may request it."""

    root: CARoot
    sealed_key: bytes
    """The root's private key, encrypted with AES-256-GCM under the cluster key."""
