"""The configuration under which a terminating gateway admits calls to one external service."""

import msgspec

from proxy.config.configuration import JWT, SELF, Configuration
from raftstate.model.proxy.external import ExternalService
from raftstate.model.proxy.plan import HTTP_PROTOCOLS
from raftstate.model.proxy.sidecar import CallerTrust


class ExternalServiceConfiguration(Configuration):
    """The service's own policy, with the gateway's identity, revocations and JWT providers."""

    def update_from(self, gateway: Configuration, spec: ExternalService) -> set[str]:
        """Apply the gateway's and the service's current settings; return the sections that changed."""
        self.jwt_verifier, self.material, self.revocations = (
            gateway.jwt_verifier,
            gateway.material,
            gateway.revocations,
        )
        changed = self._update_self(gateway, spec)
        changed |= self._apply_policy(spec, gateway.default_allow) | self.set_registered(gateway.registered)
        before = self.trust, self.claim_headers
        self.trust = _trust_of(spec.name, gateway.trust)
        self._update_claim_headers(from_intentions=spec.protocol in HTTP_PROTOCOLS or _requires_jwt(spec))
        if (self.trust, self.claim_headers) != before:
            changed.add(JWT)
        return changed

    def _update_self(self, gateway: Configuration, spec: ExternalService) -> set[str]:
        if gateway.self is None:
            return set()
        # A named tcp port denies intentions with permissions. Until one lists ports, they make it an HTTP port.
        port_name = spec.port_name if any(intention.ports for intention in spec.intentions) else ""
        me = msgspec.structs.replace(
            gateway.self, service=spec.name, protocol=spec.protocol, config=spec.config, port_name=port_name
        )
        if me == self.self:
            return set()
        self.self = me
        self._recompile()
        return {SELF}


def _trust_of(service: str, gateway_trust: CallerTrust | None) -> CallerTrust | None:
    if gateway_trust is None:
        return None
    return gateway_trust.external.get(service.lower()) or CallerTrust(gateway_trust.gateways)


def _requires_jwt(spec: ExternalService) -> bool:
    """Whether the service requires a JWT. The gateway's shared providers must not switch a TCP service to HTTP."""
    return any(
        intention.jwt or any(permission.jwt for permission in intention.permissions) for intention in spec.intentions
    )
