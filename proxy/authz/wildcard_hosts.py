"""Through a wildcard, a caller reaches a host that has its own ``Destination`` only if that one allows it too. Pure.

A narrower wildcard counts as the ``Destination`` of the hosts under it.
"""

from collections.abc import Collection

from proxy.authz.intentions import Policy, compile_policy
from raftstate.model.proxy.external import ExternalEndpoint, ExternalService, HostOwner, patterns_of
from raftstate.model.rows.intention import AUDIT
from raftstate.model.values.identity import Identity


class WildcardHosts:
    """The ``Destination`` of each host, for the services of one gateway."""

    def __init__(self, services: Collection[ExternalService], *, default_allow: bool) -> None:
        self._default_allow = default_allow
        self._linked = {service.name: service.as_owner() for service in services if service.has_destination}
        unlinked = {owner.name: owner for service in services for owner in service.unlinked_owners}
        self._owners: dict[ExternalEndpoint, list[HostOwner]] = {}
        for owner in (unlinked | self._linked).values():
            for endpoint in owner.endpoints:
                self._owners.setdefault(patterns_of(endpoint)[0], []).append(owner)
        self._policies: dict[str, Policy | None] = {}

    def denying_owner(self, called: str, caller: Identity, host: ExternalEndpoint) -> str:
        """Return the service that keeps a caller of ``called`` from reaching a host; empty if there is none.

        If several services list the host, all must allow the caller. It is enough that one which the gateway serves
        does, because the caller could reach the host through that one.
        """
        for pattern in patterns_of(host):
            owners = self._owners.get(pattern, [])
            if any(owner.name == called for owner in owners):
                return ""
            denying = [owner.name for owner in owners if not self._allows(owner, caller)]
            if any(owner.name in self._linked and owner.name not in denying for owner in owners):
                return ""
            if denying:
                return min(denying)
        return ""

    def _allows(self, owner: HostOwner, caller: Identity) -> bool:
        """Permissions and JWTs deny, because the wildcard's calls do not pass the owner's filters."""
        if owner.mode == AUDIT and not caller.peer:
            return True
        policy = self._policy_of(owner)
        return policy is not None and policy.decide_l4(caller, owner.name, "").allowed

    def _policy_of(self, owner: HostOwner) -> Policy | None:
        """Return None for intentions that cannot be used, which deny every call."""
        if owner.name not in self._policies:
            try:
                policy = compile_policy(owner.intentions, self._default_allow, port=owner.port_name)
            except ValueError:
                policy = None
            self._policies[owner.name] = policy
        return self._policies[owner.name]
