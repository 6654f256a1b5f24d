"""The resolver and the splitter that put a rollout's state into effect. Pure.

Of the resolver, a rollout owns only ``DefaultSubset``, and its three subsets with their failover.
"""

import json
from collections.abc import Iterator, Mapping
from typing import Any

from raftstate.model.rows.canary import PROMOTED, ROLLED_BACK, Canary

Entry = dict[str, Any]
STABLE = "stable"
CANARY = "canary"
FALLBACK = "fallback"
"""Every version that was not rolled back. It keeps the service up wherever the stable version does not run."""
SUBSETS = (STABLE, CANARY, FALLBACK)
_BY_SUBSET = ("Subsets", "Failover")


def filter_of(selector: str, operator: str = "==") -> str:
    """Return the filter expression for ``KEY=VALUE``. An empty value matches the instances without the key."""
    key, _, value = selector.partition("=")
    return f'Service.Meta["{key}"] {operator} {json.dumps(value, ensure_ascii=False)}'


def rejected_versions(canary: Canary) -> tuple[str, ...]:
    """Return the selectors of the versions that must get no calls."""
    return (*canary.rejected, canary.selector) if canary.state == ROLLED_BACK else canary.rejected


def subset_of(resolver: Mapping[str, Any], name: str = "") -> Entry:
    """Return the definition of a subset, or of the default one; empty if there is none."""
    return dict((resolver.get("Subsets") or {}).get(name or resolver.get("DefaultSubset"), {}))


def splitter_for(canary: Canary) -> Entry:
    """Return the splitter; empty once the rollout has ended. The canary is first, so sticky users stay with it."""
    if not canary.is_active:
        return {}
    splits = [
        {"Weight": canary.weight, "ServiceSubset": CANARY},
        {"Weight": round(100 - canary.weight, 2), "ServiceSubset": STABLE},
    ]
    return _without_empty({"Splits": splits, "Sticky": canary.schedule.sticky})


def resolver_for(canary: Canary, current: Entry) -> Entry:
    """Return the resolver. The subsets inherit ``OnlyPassing`` and the failover of the current default subset."""
    filters = {
        STABLE: filter_of(canary.selector) if canary.state == PROMOTED else canary.stable_filter,
        CANARY: canary.stable_filter if canary.state == ROLLED_BACK else filter_of(canary.selector),
        FALLBACK: " and ".join(filter_of(selector, "!=") for selector in rejected_versions(canary)),
    }
    subsets = {name: _without_empty(subset_of(current) | {"Filter": text}) for name, text in filters.items()}
    targets = list(_failover_targets(canary.service, current))
    failover = {STABLE: {"Targets": targets}, CANARY: {"Targets": [{"ServiceSubset": STABLE}, *targets]}}
    return with_owned_fields(current, {"DefaultSubset": STABLE, "Subsets": subsets, "Failover": failover})


def _failover_targets(service: str, resolver: Entry) -> Iterator[Entry]:
    """Yield the user's targets, then the fallback here and in each of their datacenters."""
    inherited = _users_targets(resolver, resolver.get("DefaultSubset", "")) or _users_targets(resolver, "*")
    yield from inherited
    yield {"ServiceSubset": FALLBACK}
    for target in inherited:
        if target.get("Datacenter") and target.get("Service", service) == service and "ServiceSubset" not in target:
            yield target | {"ServiceSubset": FALLBACK}


def _users_targets(resolver: Entry, subset: str) -> list[Entry]:
    failover = (resolver.get("Failover") or {}).get(subset, {})
    destination = {field: failover.get(field) for field in ("Service", "ServiceSubset")}
    datacenters = failover.get("Datacenters") or [""]
    targets = failover.get("Targets") or [destination | {"Datacenter": name} for name in datacenters]
    return [item for item in map(_without_empty, targets) if item and item.get("ServiceSubset") != FALLBACK]


def owned_fields(resolver: Entry) -> Entry:
    """Return the part of a resolver that a rollout replaces."""
    owned = {"DefaultSubset": resolver.get("DefaultSubset")}
    for field in _BY_SUBSET:
        owned[field] = {name: item for name, item in (resolver.get(field) or {}).items() if name in SUBSETS}
    return _without_empty(owned)


def with_owned_fields(resolver: Entry, owned: Entry) -> Entry:
    """Return a resolver in which that part is replaced."""
    result = resolver | {"DefaultSubset": owned.get("DefaultSubset")}
    for field in _BY_SUBSET:
        others = {name: item for name, item in (resolver.get(field) or {}).items() if name not in SUBSETS}
        result[field] = others | owned.get(field, {})
    return _without_empty(result)


def _without_empty(fields: Entry) -> Entry:
    return {name: value for name, value in fields.items() if value}
