"""Current configuration of the sidecar, built from the stream of :class:`SidecarUpdate`.

An invalid section is logged and opens nothing: an invalid certificate or bundle leaves the previous one in force, and
intentions that cannot be compiled deny everything.
"""

from __future__ import annotations

import logging
import time

from proxy.authz import Policy, Tokens, compile_policy
from proxy.config.listeners import ListenerSpecs, listener_specs
from proxy.errors import BadConfiguration
from proxy.identity.contexts import TlsMaterial, make_material
from proxy.identity.peer import Revoked
from proxy.limits.rate_limiter import RequestLimiter
from proxy.message.headers import folded
from raftstate.model.certificates import Leaf, Revocation
from raftstate.model.external import ExternalService
from raftstate.model.intention import ENFORCE, Intention
from raftstate.model.request_limits import LimitShare, RequestLimits
from raftstate.model.request_tests import RequestTests
from raftstate.model.sidecar import CallerTrust, SidecarSelf, SidecarUpdate, SidecarUpstream

log = logging.getLogger("lictor.proxy")

SELF, TLS, POLICY, REVOCATIONS, UPSTREAMS = "self", "tls", "policy", "revocations", "upstreams"
REGISTERED, LIMITS, SHARES, TESTS = "registered", "limits", "shares", "tests"
OUTSIDE, JWT = "outside", "jwt"
LAST_CALLS_S = 0.5
"""How long calls under way may take to end once their instance is deregistered. All of them end within a second."""

LEAVING_S = 600.0
"""How long the connections of an upstream that was removed, or leads to another service now, may take to end. It is
Envoy's default for a removed listener."""


class Configuration:
    """The configuration in force. Changed only by :meth:`apply`."""

    def __init__(self) -> None:
        self.version = 0
        self.registered = True
        """False after our instance was deregistered: new calls to it are refused, those under way end soon."""
        self.self: SidecarSelf | None = None
        self.material: TlsMaterial | None = None
        self.tls_due = False
        """Whether a new certificate or bundle still waits for its TLS contexts, for want of descriptors or memory;
        the next :meth:`apply` tries again."""
        self.policy: Policy | None = None
        """None while intentions are unknown or invalid: nothing is admitted then."""
        self.policy_version = 0
        """Grows whenever what may be admitted changes; decisions are cached by it."""
        self.tokens = Tokens(time.time)
        """Checks the tokens that intentions ask for."""
        self.trust: CallerTrust | None = None
        self.claim_headers: frozenset[bytes] = frozenset()
        """Headers that carry verified JWT claims to the app, which callers must not be able to forge."""
        self.revocations: tuple[Revocation, ...] | None = None
        """Revocations as received; None while they are unknown."""
        self.revoked = Revoked()
        self.limits: tuple[RequestLimits, ...] = ()
        self.limiter: RequestLimiter | None = None
        """What the limits admit; None without any."""
        self.shares: tuple[LimitShare, ...] = ()
        self.tests: tuple[RequestTests, ...] = ()
        self.upstreams: tuple[SidecarUpstream, ...] = ()
        self.upstreams_known = False
        self.listeners = ListenerSpecs()
        """The listeners that ``upstreams`` describes."""
        self.outside: tuple[ExternalService, ...] | None = None
        """For a terminating gateway: the services to which it leads calls."""
        self.hosts: tuple[str, ...] = ()
        """The addresses of the mesh's hosts, to which no name outside may lead."""
        self.leaf: Leaf | None = None
        self.roots: tuple[str, ...] = ()
        self.intentions: tuple[Intention, ...] | None = None
        self.default_allow: bool | None = None
        self.mode = ENFORCE
        """How the intentions are taken, one of ``raftstate.model.intention.MODES``."""

    @property
    def ready(self) -> bool:
        """Whether calls can be taken: everything that a handshake and a decision need is known."""
        return not (self.self is None or self.material is None or self.policy is None or self.revocations is None)

    def missing(self) -> list[str]:
        """Return the missing sections, for the text of a refusal."""
        known = {
            "registration": self.self,
            "leaf certificate": self.material,
            "intentions": self.policy,
            "revocations": self.revocations,
            "a new registration": self.registered or None,
        }
        return [name for name, value in known.items() if value is None]

    def apply(self, update: SidecarUpdate) -> set[str]:
        """Take one update; return the sections that have changed in effect."""
        changed: set[str] = set()
        self.version = update.version
        if self._takes(update, "self"):
            changed.add(SELF)
        if (self._takes(update, "leaf", "roots") or self.tls_due) and self._renew_material():
            changed.add(TLS)
        if update.jwt_providers is not None:
            self.tokens.use(update.jwt_providers)
        if self._takes(update, "trust") or update.jwt_providers is not None:
            changed |= self._update_claim_headers()
        changed |= self._apply_policy(update, update.default_allow)
        if self._takes(update, "revocations"):
            self.revoked = Revoked(self.revocations or ())
            changed.add(REVOCATIONS)
        if self._takes(update, "shares"):
            changed.add(SHARES)
        if self._takes(update, "upstreams") or (update.upstreams is not None and not self.upstreams_known):
            self.upstreams_known = True
            self.listeners = listener_specs(self.upstreams)
            changed.add(UPSTREAMS)
        if self._takes(update, "hosts", "outside"):
            changed.add(OUTSIDE)
        if update.registered is not None:
            changed |= self.set_registered(update.registered)
        return changed

    def _apply_policy(self, source: SidecarUpdate | ExternalService, default_allow: bool | None) -> set[str]:
        """Apply the sections that an external service has just like the local one; return those that changed."""
        changed: set[str] = set()
        new_default = default_allow not in (None, self.default_allow)
        if new_default:
            self.default_allow = default_allow
        if self._takes(source, "intentions", "mode") or new_default:
            self._recompile()
            changed.add(POLICY)
        if self._takes(source, "limits"):
            self.limiter = RequestLimiter(self.limits) if self.limits else None
            changed.add(LIMITS)
        if self._takes(source, "tests"):
            changed.add(TESTS)
        return changed

    def _update_claim_headers(self, *, of_intentions: bool = True) -> set[str]:
        at_gateways = self.trust.claim_headers if self.trust is not None else ()
        verified_here = self.tokens.made if of_intentions else frozenset()
        self.claim_headers = verified_here | {folded(name.encode()) for name in at_gateways}
        return {JWT}

    def set_registered(self, registered: bool) -> set[str]:
        """Note whether the service is registered; return the sections that changed."""
        if registered == self.registered:
            return set()
        self.registered = registered
        self.policy_version += 1
        return {REGISTERED}

    def _takes(self, update: SidecarUpdate | ExternalService, *sections: str) -> bool:
        """Take these sections, as far as the update has them; return whether one has changed."""
        changed = False
        for name in sections:
            value = getattr(update, name)
            if value is not None and value != getattr(self, name):
                setattr(self, name, value)
                changed = True
        return changed

    def _renew_material(self) -> bool:
        if self.leaf is None or not self.roots:
            return False
        try:
            self.material = make_material(self.leaf, self.roots)
        except BadConfiguration as error:
            kept = "the one before stays in force" if self.material else "no call can be taken or made"
            log.warning("%s; %s", error, kept)
            self.tls_due = False
            return False
        except OSError as error:  # nothing is wrong with them
            if not self.tls_due:
                log.warning("the new certificate can't be taken yet, trying again: %s", error.strerror)
            self.tls_due = True
            return False
        self.tls_due = False
        return True

    def _recompile(self) -> None:
        self.policy_version += 1
        self.policy = None
        if self.intentions is None:
            return
        try:
            self.policy = compile_policy(self.intentions, bool(self.default_allow), self.tokens)
        except ValueError as error:
            log.warning("the intentions cannot be used, so every call is denied until they are corrected: %s", error)
