"""The JWT providers that a sidecar needs: their configuration entries and key sets."""

from collections.abc import Callable, Iterable

import msgspec

from node.agent.proxy_config.key_sets import KeySet, KeySets
from node.backend.state_reads.live_views import View, ViewSet
from raftstate.entries.kinds.jwt_provider import JWT_PROVIDER, KeySource, ProviderEntry, token_locations
from raftstate.model.proxy.plan import RouterNode
from raftstate.model.proxy.sidecar import SidecarUpstream
from raftstate.model.rows.intention import Intention
from raftstate.model.rows.jwt import (
    CLOCK_SKEW_S,
    JwtForwarding,
    JwtRequirement,
    SidecarJwtProvider,
    provider_names,
)

Subscription = tuple[tuple[KeySource, str], KeySet, Callable[[], None]]


def required_by_intentions(intentions: Iterable[Intention]) -> tuple[JwtRequirement, ...]:
    """Return the JWT requirements of intentions."""
    requirements = (
        jwt
        for intention in intentions
        for jwt in (intention.jwt, *(permission.jwt for permission in intention.permissions))
    )
    return tuple(jwt for jwt in requirements if jwt is not None)


def required_by_routes(listeners: Iterable[SidecarUpstream | None]) -> tuple[JwtRequirement, ...]:
    """Return the JWT requirements of the routes on a gateway's listeners."""
    requirements: list[JwtRequirement | None] = []
    for plan in (listener.plan for listener in listeners if listener is not None and listener.plan is not None):
        rules = [rule for route in plan.http_routes.values() for rule in route.rules]
        requirements += [plan.jwt if rule.listener_jwt else rule.action.jwt for rule in rules]
        if isinstance(start := plan.nodes.get(plan.start), RouterNode):
            requirements += [route.jwt for route in start.routes]
    return tuple(filter(None, dict(zip(map(id, requirements), requirements, strict=True)).values()))


class JwtProviders:
    """Watches the JWT providers that one sidecar needs."""

    def __init__(self, key_sets: KeySets, view_set: ViewSet, changed: Callable[[], None]) -> None:
        self._key_sets = key_sets
        self._views = view_set
        self._changed = changed
        self._entries: dict[str, View] = {}
        self._keys: dict[str, Subscription] = {}

    def for_requirements(
        self, requirements: Iterable[JwtRequirement], *, allow_unknown: bool = False
    ) -> tuple[SidecarJwtProvider, ...] | None:
        """Return the providers referenced by these requirements; None until all their entries are known.

        With ``allow_unknown``, an unknown provider has no keys, so its JWTs are rejected.
        """
        names = provider_names(tuple(requirements))
        for name in self._entries.keys() - set(names):
            self._views.release(self._entries.pop(name))
            self._drop_keys(name)
        for name in names:
            if name not in self._entries:
                self._entries[name] = self._views.acquire("config.get", {"kind": JWT_PROVIDER.name, "name": name})
        is_known = all(view.is_loaded for view in self._entries.values())
        if not allow_unknown and not is_known:
            return None
        return tuple(self._provider(name) for name in names)

    def request_refetch(self, names: Iterable[str]) -> None:
        """Refetch the JWKS of providers for which the sidecar received JWTs signed by unknown keys."""
        for name in names:
            if name in self._keys:
                self._keys[name][1].request_refetch()

    def refresh_errors(self) -> dict[str, str]:
        """Return, by provider, why the keys that are in use cannot be refreshed."""
        return {name: keys.load_error for name, (_, keys, _) in self._keys.items() if keys.text and keys.load_error}

    def close(self) -> None:
        """Release all key sets; the views are released with their `ViewSet`."""
        for name in tuple(self._keys):
            self._drop_keys(name)

    def _provider(self, name: str) -> SidecarJwtProvider:
        entry = msgspec.convert(self._entries[name].row, ProviderEntry | None)
        if entry is None:
            self._drop_keys(name)
            if not self._entries[name].is_loaded:
                return SidecarJwtProvider(name, problem=f"jwt-provider {name!r} is not cached; waiting for a server")
            return SidecarJwtProvider(name, problem=f"there is no jwt-provider {name!r}")
        keys = self._keys_of(name, entry.key_source, entry.issuer if entry.uses_discovery else "")
        return SidecarJwtProvider(
            name=name,
            issuer=entry.issuer,
            audiences=entry.audiences,
            clock_skew_s=entry.clock_skew_seconds or CLOCK_SKEW_S,
            locations=token_locations(self._entries[name].row),
            forwarding=entry.forwarding or JwtForwarding(),
            cache_size=entry.cache_config.size if entry.cache_config is not None else 0,
            key_set=keys.text,
            problem=keys.problem,
            refreshes=keys.refreshes,
        )

    def _keys_of(self, name: str, source: KeySource, issuer: str) -> KeySet:
        existing = self._keys.get(name)
        if existing is None or existing[0] != (source, issuer):
            keys = self._key_sets.acquire(source, issuer)  # before releasing the old set, which may be the same one
            self._drop_keys(name)
            existing = (source, issuer), keys, keys.listen(self._changed)
            self._keys[name] = existing
        return existing[1]

    def _drop_keys(self, name: str) -> None:
        if (existing := self._keys.pop(name, None)) is not None:
            existing[2]()
            self._key_sets.release(existing[1])
