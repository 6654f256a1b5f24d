"""What the sidecars decide about the calls between two services, before and after a change. Pure.

Calls are recorded by service. So every registered instance of the caller is paired with every registered instance and
port of the destination, and each combination is decided by the sidecars' own policy code.
"""

from collections.abc import Iterable, Mapping, Sequence
from itertools import product
from typing import Any, NamedTuple

from node.backend.protocol.call_rpcs import MeshInstance
from node.backend.selection.proxy_settings import mode_of
from node.observability.traffic.request_rules import Rule, rule_of
from proxy.authz import Decision, Policy, compile_policy
from proxy.authz.intentions import denied_on_tcp_port
from proxy.authz.other_spellings import destination_of, has_capitals, source_of
from raftstate.entries.extensions import external_authz_among
from raftstate.entries.kinds.service_defaults import port_protocols
from raftstate.model.proxy.plan import HTTP_PROTOCOLS
from raftstate.model.proxy.protocol import declared_protocol
from raftstate.model.rows.intention import WILDCARD, Intention
from raftstate.model.values.clusters import cluster_of
from raftstate.model.values.identity import Identity
from raftstate.model.values.name_case import name_key

Entries = Mapping[tuple[str, str], Mapping[str, Any]]
OTHER_SERVICE = "\0other"
"""Stands for the services that no intention names."""


class Rules(NamedTuple):
    """All that decides about calls."""

    intentions: Sequence[Intention]
    default_allow: bool
    entries: Entries = {}
    """The configuration entries, for protocols and audit mode."""

    def mode_of(self, service: str) -> str:
        """Return how a service's sidecars apply intentions."""
        return mode_of(
            self.entries.get(("service-defaults", service)), self.entries.get(("proxy-defaults", "global"))
        )

    def is_http(self, service: str, instance: MeshInstance, port: str) -> bool:
        """Whether a named port takes HTTP, and so may have permissions."""
        if declared := dict(port_protocols(self.entries.get(("service-defaults", service)))).get(port):
            return declared in HTTP_PROTOCOLS
        protocol = instance.protocol.lower() or declared_protocol(self.entries, service)
        return protocol in HTTP_PROTOCOLS or bool(external_authz_among(self.entries, service))


class Side(NamedTuple):
    """The decision about the connections from one instance to one port."""

    decision: Decision
    rule: Rule


class Decisions:
    """Compares two sets of rules. ``instances`` has the registered ones, by service."""

    def __init__(self, before: Rules, after: Rules, instances: Mapping[str, Sequence[MeshInstance]]) -> None:
        self._rules = before, after
        self._instances = instances
        self._policies: dict[tuple[int, str, tuple[int, ...]], Policy] = {}
        self._by_sides: dict[tuple[int, str, str], list[Intention]] = {}
        """By 0 for the old rules or 1 for the new ones, and the keys of the source and the destination."""
        for side, rules in enumerate(self._rules):
            for row in rules.intentions:
                names = name_key(source_of(row)[0]), name_key(destination_of(row)[0])
                self._by_sides.setdefault((side, *names), []).append(row)
        self._named: dict[str, dict[str, None]] = {}
        """By the key of a service: its instances that intentions name."""
        self._ports: dict[str, set[str]] = {}
        """By the key of a destination, or ``*``: the ports that intentions name."""
        self._rows: dict[str, list[Intention]] = {}
        for row in (*before.intentions, *after.intentions):
            destination = name_key(row.destination_service or row.destination_name)
            self._rows.setdefault(destination, []).append(row)
            if row.ports:
                self._ports.setdefault(destination, set()).update(row.ports)
            if row.source_service or row.destination_service:
                for service, instance in (source_of(row), destination_of(row)):
                    self._named.setdefault(name_key(service), {})[instance] = None

        self._settled = _settled_pairs(before, after)

    def is_settled(self, source: str, service: str) -> bool:
        """Whether a pair's decision certainly stays. It spares a change of ``*`` from deciding every pair."""
        return (source, service) in self._settled

    def between(self, source: str, service: str) -> list[tuple[Side, Side]]:
        """Return each distinct pair of an old and a new decision. ``source`` is named as in the traffic."""
        found = {}
        for caller in self.callers(source):
            for instance, port in self._endpoints(service):
                old = self._decide(0, caller, service, instance, port)
                new = self._decide(1, caller, service, instance, port)
                found[old.reason, new.reason] = old, new
        return [(Side(old, rule_of(old)), Side(new, rule_of(new))) for old, new in found.values()]

    def sources_of(self, service: str) -> Iterable[str]:
        """Return a caller for each way in which intentions treat the callers of a service."""
        sources = {OTHER_SERVICE: None}
        for row in (*self._rows.get(name_key(service), ()), *self._rows.get(WILDCARD, ())):
            name = source_of(row)[0]
            cluster = cluster_of(peer=row.source_peer) if row.source_peer else ""
            sources[Identity(OTHER_SERVICE if name == WILDCARD else name, cluster=cluster).name] = None
        return sources

    def callers(self, source: str) -> list[Identity]:
        """Return an instance of a source for each way in which intentions treat its instances."""
        caller = Identity.named(source)
        named = self._named.get(name_key(caller.service))
        if not named or caller.peer:
            return [caller]
        registered = () if caller.cluster else self._instances.get(caller.service, ())
        ids = {item.id if item.id in named else "": None for item in registered} or {"": None, **named}
        return [Identity.named(source, id) for id in ids]

    def _endpoints(self, service: str) -> Iterable[tuple[MeshInstance, str]]:
        """If no instance is registered, any instance and port that an intention names may return."""
        key = name_key(service)
        named = self._named.get(key, {})
        instances = self._instances.get(service)
        if not instances:
            ports = ("", *sorted(self._named_ports(key)))
            instances = [MeshInstance(id, ports) for id in ("", *named)]
        distinct = {(item.id if item.id in named else "", item.ports, item.protocol): item for item in instances}
        return [(item, port) for item in distinct.values() for port in item.ports]

    def _named_ports(self, key: str) -> set[str]:
        return self._ports.get(key, set()) | self._ports.get(WILDCARD, set())

    def _decide(self, side: int, caller: Identity, service: str, instance: MeshInstance, port: str) -> Decision:
        rules = self._rules[side]
        # Compiling all intentions of a large site at once would stall the node.
        sides = product([side], (name_key(caller.service), WILDCARD), (name_key(service), WILDCARD))
        rows = [row for item in sides for row in self._by_sides.get(item, ())]
        key = side, port if port and port in self._named_ports(name_key(service)) else "", tuple(map(id, rows))
        if key not in self._policies:
            self._policies[key] = compile_policy(rows, rules.default_allow, port=key[1])
        decision = self._policies[key].decide(caller, service, instance.id)
        if decision.permissions and port and not rules.is_http(service, instance, port):
            return denied_on_tcp_port(decision, port)
        return decision


def _settled_pairs(before: Rules, after: Rules) -> set[tuple[str, str]]:
    """Return the pairs whose own intention outranks all that change, and applies to every port."""
    rows = (*before.intentions, *after.intentions)
    kept = set(map(id, before.intentions)) & set(map(id, after.intentions))
    changed = {destination_of(row)[0] for row in rows if id(row) not in kept}
    if has_capitals(rows) or before.entries != after.entries:
        return set()
    own = (row for row in before.intentions if not (row.source_scope or row.destination_service or row.ports))
    return {(row.source_name, row.destination_name) for row in own if row.destination_name not in changed}
