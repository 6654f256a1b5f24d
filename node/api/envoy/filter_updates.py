"""Updates of filter configurations (ECDS) that keep the filters of each filter chain consistent. Pure.

RBAC reads metadata that earlier filters store, but Envoy updates each filter, and the listener, separately.

- If a chain needs different filters, their configurations get different names
(:func:`node.api.envoy.listeners.variant`).
  The previous ones are removed only after the previous chain has drained, because Envoy responds with 500 while a
  filter has no configuration.
- Otherwise the earlier filters first get the union of their old and new configurations. RBAC is updated next, and
  then they get the new configuration alone. The same applies when a replaced configuration is needed again, because
  its previous chain may still be serving.
"""

import math
from collections.abc import Collection, Iterable, Mapping

from node.api.envoy import jwt, rbac, request_view, types
from node.api.envoy.callers import CallerAccess
from node.api.envoy.rejections import deny_all
from node.api.envoy.snapshot import Snapshot
from node.api.envoy.types import ANY, EnvoyConfig

REMOVAL_DELAY_S = 5.0
"""How long a replaced configuration stays: enough for Envoy to warm the new listener and drain the old one."""
REMOVAL_DELAY_MAX_S = 30.0
"""The maximum delay while Envoy is behind on updates. Until its removal, a configuration may still allow access."""
QUICK_RULES_MAX = 500
"""Envoy loads this many sources and permissions in about 0.1 s, so no early denial is needed up to this size."""


class FilterUpdates:
    """The transition between one Envoy's previous and current filter configurations."""

    def __init__(self) -> None:
        self._sent: dict[str, EnvoyConfig] = {}
        self._latest: dict[str, EnvoyConfig] = {}
        self._widened = False
        self._replaced_at: dict[str, float] = {}
        self._postponed_at = -math.inf

    def widen(self, filters: dict[str, EnvoyConfig]) -> None:
        """Extend these configurations in place, so that they still store the metadata that old RBAC filters read."""
        self._latest = dict(filters)
        for name in filters.keys() & self._sent.keys():
            config = _union(name, self._sent[name]["typed_config"], filters[name]["typed_config"])
            filters[name] = {"name": name, "typed_config": config}
        self._widened = filters != self._latest

    def mark_sent(self) -> bool:
        """Record that the configurations were sent. Return whether they were widened, and so must be built again."""
        self._sent = {name: config for name, config in self._sent.items() if name in self._replaced_at} | self._latest
        widened = self._widened
        self._widened = False
        return widened

    def postpone_removals(self, now: float) -> None:
        """Restart the removal delay, because Envoy may not have activated the replacing listener yet."""
        self._postponed_at = now

    def retained(self, subscribed: Iterable[str], now: float) -> Collection[str]:
        """Return the replaced configurations that must not be removed yet.

        If a service no longer has a filter chain, it has lost all access, so its configurations are removed at once.
        """
        services = set(map(_callers_of, self._latest))
        replaced = [name for name in subscribed if name not in self._latest and _callers_of(name) in services]
        self._replaced_at = {name: self._replaced_at.get(name, now) for name in replaced}
        return {name for name in replaced if self._removal_at(name) > now}

    def next_removal_at(self, now: float) -> float | None:
        """Return when the next retained configuration is due for removal."""
        return min((at for at in map(self._removal_at, self._replaced_at) if at > now), default=None)

    def _removal_at(self, name: str) -> float:
        replaced_at = self._replaced_at[name]
        return min(max(replaced_at, self._postponed_at) + REMOVAL_DELAY_S, replaced_at + REMOVAL_DELAY_MAX_S)


def _callers_of(name: str) -> tuple[str, str]:
    return types.origin_of(name), types.service_of(name)


def _union(name: str, old: EnvoyConfig, new: EnvoyConfig) -> EnvoyConfig:
    if name.startswith(types.REQUEST_VIEW):
        return request_view.union(old, new)
    if new["@type"] == types.JWT_AUTHN_TYPE and not old["providers"].keys() <= new["providers"].keys():
        return jwt.filter_config(old["providers"] | new["providers"])
    return new


class EarlyDenials:
    """The services that have lost all access since one Envoy was last sent its filters.

    The default filter chain accepts any caller, so its RBAC filter has the permissions of all of them. Envoy needs
    seconds to load thousands of sources or permissions, and applies no later update meanwhile. When a service loses
    all access, two temporary configurations are therefore sent before the rest is even compiled: its own chain denies
    all calls, and the default chain closes its new connections.
    """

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
