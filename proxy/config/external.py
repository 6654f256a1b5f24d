"""The configuration under which a terminating gateway admits calls to one external service."""

from __future__ import annotations

import msgspec

from proxy.config.configuration import JWT, SELF, Configuration
from raftstate.model.outside import OutsideService


class ExternalServiceConfiguration(Configuration):
    """The service's own policy, with the gateway's identity, revocations and JWT providers."""

    def follow(self, gateway: Configuration, spec: OutsideService) -> set[str]:
        """Apply the gateway's and the service's current settings; return the sections that changed."""
        self.tokens, self.material, self.revocations = gateway.tokens, gateway.material, gateway.revocations
        changed = self._apply_policy(spec, gateway.default_allow) | self.set_registered(gateway.registered)
        if (self.trust, self.claim_headers) != (gateway.trust, gateway.claim_headers):
            self.trust, self.claim_headers = gateway.trust, gateway.claim_headers
            changed.add(JWT)
        if gateway.self is not None:
            me = msgspec.structs.replace(gateway.self, service=spec.name, protocol=spec.protocol, config=spec.config)
            if me != self.self:
                self.self = me
                changed.add(SELF)
        return changed
