"""Predicts which calls through a wildcard ``Destination`` a host's own ``Destination`` may begin to deny. Pure.

Such a call needs the intentions of both services. But it is counted only for the wildcard's, and without its host. So
the effect is never known for certain.
"""

from collections.abc import Iterable, Iterator
from typing import NamedTuple

from msgspec.structs import replace

from node.observability.traffic.decisions import Decisions, Entries, Rules
from proxy.authz import compile_policy
from proxy.authz.wildcard_hosts import WildcardHosts
from raftstate.entries.destination import destination_endpoints
from raftstate.entries.extensions import declared_authz
from raftstate.model.proxy.external import ExternalEndpoint, ExternalService, patterns_of
from raftstate.model.proxy.external_authz import denial_of_all
from raftstate.model.rows.intention import AUDIT, ENFORCE, WILDCARD, Intention
from raftstate.model.values.identity import Identity


class Exclusion(NamedTuple):
    """A host under a wildcard, and the service that keeps a caller from reaching it."""

    owner: str
    host: str


class Wildcards:
    """The wildcards that terminating gateways serve under one set of rules."""

    def __init__(self, rules: Rules, *, ignores_audit: bool = False) -> None:
        """``ignores_audit``: whether the hosts' own services count as enforcing their intentions."""
        self._rules = rules
        destinations = _destinations(rules) if has_wildcards(rules.entries) else []
        self.owners = {item.name: replace(item, mode=ENFORCE) if ignores_audit else item for item in destinations}
        self.gateways: dict[str, dict[str, WildcardHosts]] = {}
        """By each linked service that has a wildcard, and then by gateway."""
        for (kind, gateway), entry in rules.entries.items() if destinations else ():
            if kind == "terminating-gateway":
                self._add_gateway(gateway, {item["Name"].lower() for item in entry.get("Services") or ()})
        self.hosts = {name: self._hosts_under(name) for name in self.gateways}
        """By the same services: the hosts and the narrower wildcards that any service lists under theirs."""
        self._policies = {
            name: compile_policy(self.owners[name].intentions, rules.default_allow, port="") for name in self.gateways
        }

    def _add_gateway(self, gateway: str, names: set[str]) -> None:
        linked = {name: item for name, item in self.owners.items() if WILDCARD in names or name.lower() in names}
        unlinked = tuple(item.as_owner() for name, item in self.owners.items() if name not in linked)
        for called in (item for item in linked.values() if item.has_wildcards):
            served = [*linked.values(), replace(called, unlinked_owners=unlinked)]
            hosts = WildcardHosts(served, default_allow=self._rules.default_allow)
            self.gateways.setdefault(called.name, {})[gateway] = hosts

    def admits(self, called: str, caller: Identity) -> bool:
        """Whether a caller may call a service that has a wildcard."""
        is_audited = self._rules.mode_of(called) == AUDIT and not caller.peer
        return is_audited or self._policies[called].decide(caller, called, "").allowed

    def _hosts_under(self, called: str) -> set[ExternalEndpoint]:
        wildcards = {patterns_of(item)[0] for item in self.owners[called].endpoints if item.is_wildcard}
        listed = (patterns_of(item) for service in self.owners.values() for item in service.endpoints)
        return {host for host, *wider in listed if not wildcards.isdisjoint(wider)}

    def exclusions(self, called: str, caller: Identity) -> list[Exclusion]:
        """Return the hosts under a service's wildcards that a caller of that service cannot reach."""
        if called not in self.gateways or not self.admits(called, caller):
            return []
        hosts = self.hosts[called]
        gateways = self.gateways[called].values()
        found = {
            Exclusion(item.denying_owner(called, caller, host), host.host) for item in gateways for host in hosts
        }
        return sorted(item for item in found if item.owner)


class WildcardChange:
    """The hosts that a change excludes from wildcards."""

    def __init__(self, before: Rules, after: Rules, *, ignores_audit: bool = False) -> None:
        self._old = Wildcards(before, ignores_audit=ignores_audit)
        self._new = Wildcards(after, ignores_audit=ignores_audit)
        names = {*self._old.owners, *self._new.owners}
        has_same_links = _links(before.entries) == _links(after.entries)
        if before.default_allow == after.default_allow and has_same_links:
            names = {name for name in names if self._old.owners.get(name) != self._new.owners.get(name)}
        owners = (side.owners[name] for side in (self._old, self._new) for name in names if name in side.owners)
        changed = {patterns_of(item)[0] for owner in owners for item in owner.endpoints}
        self._hosts: dict[str, list[ExternalEndpoint]] = {}
        for called in self._old.gateways.keys() & self._new.gateways.keys():
            under = self._old.hosts[called] | self._new.hosts[called]
            if hosts := [host for host in under if not changed.isdisjoint(patterns_of(host))]:
                self._hosts[called] = sorted(hosts, key=lambda host: (host.host, host.port))
        self.services = frozenset(self._hosts)
        """The services with wildcards whose callers may lose a host."""
        self._decisions = Decisions(before, after, {}) if self._hosts else None

    def sources(self) -> Iterable[str]:
        """Return a caller for each way in which the intentions of any ``Destination`` treat callers."""
        assert self._decisions is not None
        names = {*self._old.owners, *self._new.owners}
        return sorted({source for name in names for source in self._decisions.sources_of(name)})

    def exclusions(self, source: str, called: str) -> Iterator[Exclusion]:
        """Yield one host of each service that begins to deny a source's calls through one of the `services`."""
        assert self._decisions is not None
        found: dict[str, str] = {}
        for caller in self._decisions.callers(source):
            if self._old.admits(called, caller) and self._new.admits(called, caller):
                for host in self._hosts[called]:
                    found.setdefault(self._new_denial(called, caller, host), host.host)
        return (Exclusion(owner, host) for owner, host in found.items() if owner)

    def _new_denial(self, called: str, caller: Identity, host: ExternalEndpoint) -> str:
        old = self._old.gateways[called]
        for gateway, hosts in self._new.gateways[called].items():
            owner = hosts.denying_owner(called, caller, host)
            earlier = [old[gateway]] if gateway in old else old.values()
            if owner and not all(item.denying_owner(called, caller, host) for item in earlier):
                return owner
        return ""


def has_wildcards(entries: Entries) -> bool:
    """Whether any ``Destination`` has a wildcard."""
    defaults = (entry for (kind, _), entry in entries.items() if kind == "service-defaults")
    return any(item.is_wildcard for entry in defaults for item in destination_endpoints(entry))


def _links(entries: Entries) -> dict[str, object]:
    return {name: entry.get("Services") for (kind, name), entry in entries.items() if kind == "terminating-gateway"}


def _destinations(rules: Rules) -> list[ExternalService]:
    """Return the services that have a ``Destination``, as a gateway would get them."""
    by_destination: dict[str, list[Intention]] = {}
    for row in rules.intentions:
        by_destination.setdefault(row.destination_name.lower(), []).append(row)
    services = []
    for (kind, name), entry in rules.entries.items():
        if kind == "service-defaults" and (endpoints := destination_endpoints(entry)):
            rows = (*by_destination.get(name.lower(), ()), *by_destination.get(WILDCARD, ()))
            mode = rules.mode_of(name)
            if declared_authz(kind, name, entry):
                rows = (denial_of_all(name),)
                mode = ENFORCE
            services.append(
                ExternalService(name, endpoints=endpoints, intentions=rows, mode=mode, has_destination=True)
            )
    return services
