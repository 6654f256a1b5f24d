"""Which proxies a question concerns, and what the catalog says about them. Pure."""

from collections.abc import Collection, Iterable, Iterator

from node.backend.protocol.access_settings import INTENTION_POLICY
from node.backend.protocol.enforcement_rpcs import GetEnforcement, Reason, Subject
from node.backend.selection.proxy_settings import mode_of
from raftstate.entries.permissive import is_permissive
from raftstate.model.rows.catalog import (
    GATEWAYS,
    KIND_TERMINATING_GATEWAY,
    ServiceInstance,
)
from raftstate.model.rows.intention import AUDIT, DENY, WILDCARD
from raftstate.model.values.name_case import name_key
from raftstate.state.cluster_settings import stored_settings
from raftstate.state.config_entries import StoredEntries
from raftstate.state.external import services_of
from raftstate.state.recent import RemovedProxy
from raftstate.state.store import Store

_FOR_ALL = frozenset({Subject.REVOCATIONS, Subject.ROOTS, Subject.LINKED_TRUST})
_DESTINATION_KINDS = ("", KIND_TERMINATING_GATEWAY)
"""The kinds of proxy that apply intentions."""


class Scope:
    """The proxies of one question."""

    def __init__(self, question: GetEnforcement) -> None:
        self._subjects = frozenset(question.subjects)
        self._for_all = self._subjects & _FOR_ALL
        self._omits_others = question.omits_others
        has_intentions = Subject.INTENTIONS in self._subjects
        self._services = frozenset(map(name_key, question.services)) if has_intentions else frozenset()

    def subjects_of(self, gateway: str, services: Iterable[str]) -> frozenset[Subject]:
        """Return what a proxy of this kind must have applied, given the services that it stands for."""
        subjects = self._for_all
        is_destination = gateway in _DESTINATION_KINDS
        if is_destination and Subject.DEFAULT_POLICY in self._subjects:
            subjects |= {Subject.DEFAULT_POLICY}
        is_named = (is_destination and WILDCARD in self._services) or any(map(self._names, services))
        if self._omits_others and not (is_named or gateway):
            return frozenset()
        if is_named or (gateway in GATEWAYS and Subject.GATEWAYS in self._subjects):
            subjects |= {Subject.INTENTIONS}
        return subjects

    def _names(self, service: str) -> bool:
        return name_key(service) in self._services

    def services_in(self, store: Store) -> list[str]:
        """Return at least the services whose proxies are affected."""
        table = store.services
        concerns_all = self._subjects - {Subject.INTENTIONS} and not self._omits_others
        if concerns_all or WILDCARD in self._services:
            return list(table.by_destination)
        named = (name for service in self._services for name in table.destination_spellings.of(service))
        return list({*named, *table.gateways})

    def proxies_of(self, store: Store, service: str) -> Iterator[ServiceInstance]:
        """Yield a service's affected proxies and native instances."""
        linked = _linked_services(store, service)
        for row in store.services.by_destination.get(service, {}).values():
            if self.subjects_of(store.services.gateway_kind(row), (service, *linked)):
                yield row

    def covers(self, store: Store, proxy: RemovedProxy) -> bool:
        """Whether a proxy that has left the catalog is affected, as far as the catalog tells."""
        return bool(self.subjects_of(proxy.gateway, (proxy.service, *_linked_services(store, proxy.service))))

    def leniency_of(self, store: Store, service: str) -> Reason | None:
        """Return why a service's proxies let calls pass that they know to be denied."""
        entries = StoredEntries(store)
        proxy_defaults = entries.lookup("proxy-defaults", "global")
        is_gateway = service in store.services.gateways
        served = _linked_services(store, service) if is_gateway else [service]
        is_about_rules = not self._subjects.isdisjoint((Subject.INTENTIONS, Subject.DEFAULT_POLICY))
        for name in served:
            defaults = entries.lookup("service-defaults", name)
            if is_about_rules and self.subjects_of("", [name]) and mode_of(defaults, proxy_defaults) == AUDIT:
                return Reason.AUDIT
            is_about_callers = is_about_rules or Subject.REVOCATIONS in self._subjects
            if is_about_callers and not is_gateway and is_permissive(defaults, proxy_defaults):
                return Reason.PERMISSIVE
        return None


def _linked_services(store: Store, gateway: str) -> Collection[str]:
    """Return the services behind a terminating gateway; none for any other name."""
    if gateway not in store.services.gateways:
        return ()
    return [link.service for link in services_of(store, gateway).value]


def denies_by_default(store: Store) -> bool:
    """Whether the cluster's setting denies the calls that match no intention."""
    rows = stored_settings(store).rows
    return any(row.name == f"cluster.{INTENTION_POLICY}" and row.field_value == DENY for row in rows)
