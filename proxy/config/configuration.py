"""The proxy's current configuration, built from the stream of :class:`SidecarUpdate`.

An invalid section is logged and fails closed: after an invalid certificate or trust bundle the previous one stays in
use, and intentions that cannot be compiled deny everything.
"""

import logging
import time

from proxy.authz import JwtVerifier, Policy, compile_policy
from proxy.config.destinations import Destinations
from proxy.config.listeners import ListenerSpecs, listener_specs
from proxy.config.mesh_gateway import GatewayRouting
from proxy.errors import BadConfiguration
from proxy.identity.contexts import TlsMaterial, build_material
from proxy.identity.peer import Revoked
from proxy.limits.rate_limiter import RequestLimiter
from proxy.message.headers import folded
from raftstate.model.proxy.external import ExternalService
from raftstate.model.proxy.request_limits import LimitShare, RequestLimits
from raftstate.model.proxy.request_tests import RequestTests
from raftstate.model.proxy.sidecar import CallerTrust, SidecarSelf, SidecarUpdate, SidecarUpstream
from raftstate.model.proxy.transparent import TransparentConfig
from raftstate.model.rows.certificates import Leaf, Revocation
from raftstate.model.rows.intention import ENFORCE, Intention
from raftstate.model.rows.linked_trust import LinkedTrust
from raftstate.model.values.ecdh_curves import DEFAULT_CURVES, EcdhCurves

log = logging.getLogger("lictor.proxy")

SELF, TLS, POLICY, REVOCATIONS, UPSTREAMS = "self", "tls", "policy", "revocations", "upstreams"
REGISTERED, LIMITS, SHARES, TESTS = "registered", "limits", "shares", "tests"
EXTERNAL_SERVICES, JWT, TRANSPARENT = "external-services", "jwt", "transparent"
MESH_GATEWAY = "mesh-gateway"
CUT_OFF = "cut-off"
GRACE_PERIOD_S = 0.5
"""Grace period for calls in flight once the drain time is over. All of them end within a second."""

REMOVED_UPSTREAM_DRAIN_S = 600.0
"""Drain time for the connections of an upstream that was removed or now points to another service.

This is Envoy's default for a removed listener.
"""


class Configuration:
    """The current configuration. Only :meth:`apply` changes it."""

    def __init__(self) -> None:
        self.version = 0
        self.registered = True
        """False once our instance has left and drained: new calls are rejected, and those in flight end soon."""
        self.self: SidecarSelf | None = None
        """This proxy's own registration."""
        self.material: TlsMaterial | None = None
        """The TLS contexts built from ``leaf`` and ``roots``."""
        self.tls_retry_pending = False
        """Whether creating TLS contexts for a new certificate or bundle failed for lack of descriptors or memory.

        The next :meth:`apply` retries.
        """
        self.policy: Policy | None = None
        """None while intentions are unknown or invalid: nothing is admitted then."""
        self.policy_version = 0
        """Incremented whenever authorization results may change, to invalidate cached decisions."""
        self.jwt_verifier = JwtVerifier(time.time)
        """Verifies the JWTs that intentions require."""
        self.trust: CallerTrust | None = None
        """Which callers are ingress gateways, and which JWT claim headers they set."""
        self.claim_headers: frozenset[bytes] = frozenset()
        """Headers that carry verified JWT claims to the app, which callers must not be able to forge."""
        self.revocations: tuple[Revocation, ...] | None = None
        """Revocations as received; None while they are unknown."""
        self.revoked = Revoked()
        self.limits: tuple[RequestLimits, ...] = ()
        self.limiter: RequestLimiter | None = None
        """None if there are no rate limits."""
        self.shares: tuple[LimitShare, ...] = ()
        """This proxy's shares of the rate limits that several proxies enforce together."""
        self.tests: tuple[RequestTests, ...] = ()
        """The ``request-tests`` entries, which configure fault injection and mirroring."""
        self.upstreams: tuple[SidecarUpstream, ...] = ()
        self.upstreams_known = False
        self.cut_off: tuple[str, ...] = ()
        """The nodes that a simulated partition cuts off."""
        self.listeners = ListenerSpecs()
        """The listeners that ``upstreams`` describes."""
        self.loopback_ports: frozenset[int] = frozenset()
        """The app's ports that use `proxy.clusters.loopback_fallback`. The sidecar's own process sets them."""
        self.destinations = Destinations(TransparentConfig())
        """Where intercepted connections go."""
        self.external: tuple[ExternalService, ...] | None = None
        """For a terminating gateway: its external services."""
        self.hosts: tuple[str, ...] = ()
        """The addresses of the mesh's hosts. An external service's hostname must not resolve to one of them."""
        self.mesh_gateway = GatewayRouting()
        self.leaf: Leaf | None = None
        self.roots: tuple[str, ...] = ()
        self.tls_error = ""
        """Why the latest certificate or TLS settings are not in use."""
        self.linked_trust: tuple[LinkedTrust, ...] = ()
        self.intentions: tuple[Intention, ...] | None = None
        self.default_allow: bool | None = None
        self.mode = ENFORCE
        """The enforcement mode, one of ``raftstate.model.rows.intention.MODES``."""

    @property
    def ready(self) -> bool:
        """Whether calls can be accepted: everything needed for handshakes and authorization is known."""
        return not (self.self is None or self.material is None or self.policy is None or self.revocations is None)

    @property
    def drain_s(self) -> float:
        """How long calls continue after their instance has left."""
        return self.self.drain_s if self.self is not None else 0.0

    @property
    def _port_name(self) -> str:
        return self.self.port_name if self.self is not None else ""

    def missing(self) -> list[str]:
        """Return the missing sections, for an error message."""
        sections = {
            "registration": self.self,
            "leaf certificate": self.material,
            "intentions": self.policy,
            "revocations": self.revocations,
            "a new registration": self.registered or None,
        }
        return [name for name, value in sections.items() if value is None]

    def apply(self, update: SidecarUpdate) -> set[str]:
        """Apply one update; return the sections that actually changed."""
        changed: set[str] = set()
        self.version = update.version
        port_before = self._port_name
        tls_before = self._accepts_tls_1_2(), self._curves()
        if self._store_sections(update, "self"):
            changed.add(SELF)
            if self._port_name != port_before:
                self._recompile()
        linked_before = self.linked_trust
        new_links = self._store_sections(update, "linked_trust")
        new_linked_roots = new_links and _roots_of(linked_before) != _roots_of(self.linked_trust)
        new_tls = self._store_sections(update, "leaf", "roots") or new_linked_roots
        new_tls = new_tls or tls_before != (self._accepts_tls_1_2(), self._curves())
        if (new_tls or self.tls_retry_pending) and self._renew_material():
            changed.add(TLS)
        if update.jwt_providers is not None:
            self.jwt_verifier.set_providers(update.jwt_providers)
        if self._store_sections(update, "trust") or update.jwt_providers is not None:
            changed |= self._update_claim_headers()
        changed |= self._apply_policy(update, update.default_allow)
        new_linked_revocations = new_links and _revocations_of(linked_before) != _revocations_of(self.linked_trust)
        if self._store_sections(update, "revocations") or new_linked_roots or new_linked_revocations:
            self.revoked = Revoked(self.revocations or (), self.linked_trust)
            changed.add(REVOCATIONS)
        if self._store_sections(update, "shares"):
            changed.add(SHARES)
        if self._store_sections(update, "upstreams") or (update.upstreams is not None and not self.upstreams_known):
            self.upstreams_known = True
            self.listeners = listener_specs(self.upstreams)
            changed.add(UPSTREAMS)
        if self._store_sections(update, "cut_off"):
            changed.add(CUT_OFF)
        if self._store_sections(update, "hosts", "external"):
            changed.add(EXTERNAL_SERVICES)
        if update.transparent is not None and update.transparent != self.destinations.config:
            self.destinations = Destinations(update.transparent)
            changed.add(TRANSPARENT)
        if self.mesh_gateway.apply(update):
            changed.add(MESH_GATEWAY)
        if update.registered is not None:
            changed |= self.set_registered(update.registered)
        return changed

    def _apply_policy(self, source: SidecarUpdate | ExternalService, default_allow: bool | None) -> set[str]:
        """Apply the sections that local and external services share; return the sections that changed."""
        changed: set[str] = set()
        new_default = default_allow not in (None, self.default_allow)
        if new_default:
            self.default_allow = default_allow
        if self._store_sections(source, "intentions", "mode") or new_default:
            self._recompile()
            changed.add(POLICY)
        if self._store_sections(source, "limits"):
            self.limiter = RequestLimiter(self.limits) if self.limits else None
            changed.add(LIMITS)
        if self._store_sections(source, "tests"):
            changed.add(TESTS)
        return changed

    def _update_claim_headers(self, *, from_intentions: bool = True) -> set[str]:
        gateway_headers = self.trust.claim_headers if self.trust is not None else ()
        own_headers = self.jwt_verifier.claim_header_names if from_intentions else frozenset()
        self.claim_headers = own_headers | {folded(name.encode()) for name in gateway_headers}
        return {JWT}

    def set_registered(self, registered: bool) -> set[str]:
        """Record whether the service is registered; return the sections that changed."""
        if registered == self.registered:
            return set()
        self.registered = registered
        self.policy_version += 1
        return {REGISTERED}

    def _store_sections(self, update: SidecarUpdate | ExternalService, *sections: str) -> bool:
        """Store each of these sections that is in the update; return whether any changed."""
        changed = False
        for name in sections:
            value = getattr(update, name)
            if value is not None and value != getattr(self, name):
                setattr(self, name, value)
                changed = True
        return changed

    def _accepts_tls_1_2(self) -> bool:
        return self.self is not None and self.self.accepts_tls_1_2

    def _curves(self) -> EcdhCurves:
        return self.self.ecdh_curves if self.self is not None else DEFAULT_CURVES

    def _renew_material(self) -> bool:
        if self.leaf is None or not self.roots:
            return False
        try:
            self.material = build_material(
                self.leaf,
                self.roots,
                self.linked_trust,
                accepts_tls_1_2=self._accepts_tls_1_2(),
                curves=self._curves(),
            )
        except BadConfiguration as error:
            consequence = (
                "the previous one stays in use" if self.material else "calls can be neither accepted nor made"
            )
            log.warning("%s; %s", error, consequence)
            self.tls_error = str(error)
            self.tls_retry_pending = False
            return False
        except OSError as error:  # the certificate and bundle themselves are valid
            if not self.tls_retry_pending:
                log.warning("cannot load the new certificate yet, will retry: %s", error.strerror)
            self.tls_retry_pending = True
            return False
        self.tls_error = ""
        self.tls_retry_pending = False
        return True

    def _recompile(self) -> None:
        self.policy_version += 1
        self.policy = None
        if self.intentions is None:
            return
        try:
            self.policy = compile_policy(
                self.intentions, bool(self.default_allow), self.jwt_verifier, self._port_name
            )
        except ValueError as error:
            log.warning("the intentions cannot be used, so every call is denied until they are corrected: %s", error)


def _roots_of(linked: tuple[LinkedTrust, ...]) -> list[tuple[str, str, str, tuple[str, ...]]]:
    """Return the part of the linked clusters' trust that the TLS contexts are built from."""
    return [(row.cluster, row.trust_domain, row.datacenter, row.roots) for row in linked]


def _revocations_of(linked: tuple[LinkedTrust, ...]) -> list[tuple[Revocation, ...]]:
    return [row.revocations for row in linked]
