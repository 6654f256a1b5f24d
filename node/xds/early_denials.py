"""Denies a caller that has lost access with a small, fast update, ahead of Envoy's full RBAC update. Pure.

The default filter chain accepts any caller, so its RBAC filter has the permissions of all of them. Envoy needs
seconds to load thousands of sources or permissions, and applies no later update meanwhile. When a service loses all
access, two temporary configurations are therefore sent before the rest is even compiled: its own chain denies all
calls, and the default chain closes its new connections.
"""

from __future__ import annotations

from collections.abc import Mapping

from node.xds import rbac, types
from node.xds.callers import CallerAccess
from node.xds.rejections import deny_all
from node.xds.snapshot import Snapshot
from node.xds.types import ANY, EnvoyConfig

QUICK_RULES_MAX = 500
"""Envoy loads this many sources and permissions in about 0.1 s, so no early denial is needed up to this size."""


class EarlyDenials:
    """The services that have lost all access since one Envoy was last sent its filters."""

    def __init__(self) -> None:
        self._own_filters: dict[str, dict[str, EnvoyConfig]] = {}
        """By service: the RBAC filters of its chains, denying everything."""

    def record(
        self, before: CallerAccess, now: CallerAccess, snapshot: Snapshot, filters: Mapping[str, EnvoyConfig]
    ) -> None:
        """Record a change of access. ``filters`` are the filter configurations from before the change."""
        self._own_filters = {service: own for service, own in self._own_filters.items() if not now.admits(service)}
        if sum(len(intention.permissions) or 1 for intention in snapshot.intentions) <= QUICK_RULES_MAX:
            return
        removed = set(now.services_removed_since(before))
        self._own_filters |= {service: {} for service in removed}
        for name, config in filters.items():
            is_removed = types.service_of(name) in removed and not types.origin_of(name)
            if is_removed and name.startswith((types.HTTP_RBAC, types.NETWORK_RBAC)):
                self._own_filters[types.service_of(name)][name] = deny_all(config)

    def clear(self) -> None:
        """Forget the services, because the regular filters are being sent."""
        self._own_filters = {}

    def filters(self, snapshot: Snapshot) -> dict[str, EnvoyConfig]:
        """Return the temporary filter configurations by name."""
        if not (own_filters := self._own_filters):
            return {}
        principals = [rbac.principal((service, ""), snapshot) for service in sorted(own_filters)]
        policies = rbac.revoked(snapshot) | {"removed": {"permissions": [ANY], "principals": principals}}
        filters = {name: config for own in own_filters.values() for name, config in own.items()}
        return filters | {
            types.REVOKED_RBAC: {"name": types.REVOKED_RBAC, "typed_config": rbac.denial_filter(policies)}
        }
