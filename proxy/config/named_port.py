"""The configuration under which a sidecar admits calls to one of its app's other ports."""

from msgspec.structs import replace

from proxy.config.configuration import SELF, Configuration
from raftstate.model.proxy.sidecar import AppPort, SidecarUpdate


class NamedPortConfiguration(Configuration):
    """The sidecar's configuration, with this port as the app's. Faults and mirrors apply only to the default port."""

    def update_from(self, sidecar: Configuration, port: AppPort) -> set[str]:
        """Apply the sidecar's and the port's current settings; return the sections that changed."""
        assert sidecar.self is not None, "it declares the port"
        self.jwt_verifier, self.material = sidecar.jwt_verifier, sidecar.material
        self.revocations, self.limiter = sidecar.revocations, sidecar.limiter
        self.trust, self.claim_headers = sidecar.trust, sidecar.claim_headers
        me = replace(sidecar.self, local_port=port.port, protocol=port.protocol, port_name=port.name)
        changed = set() if me == self.self else {SELF}
        self.self = me
        policy = SidecarUpdate(sidecar.version, intentions=sidecar.intentions, mode=sidecar.mode)
        return changed | self._apply_policy(policy, sidecar.default_allow) | self.set_registered(sidecar.registered)
