"""Filter chains of an Envoy's mesh listener, one per known caller, so that each can be drained separately. Pure.

Envoy closes connections by filter chain: if only a listener's chains change, it drains just the changed ones. Each
known caller therefore has a chain, matched by the SNI that it sends (:mod:`raftstate.model.values.caller_name`), and
the chain is renamed when the caller loses access. The SNI is not trusted: each chain requires its caller's
certificate, and all chains use the same RBAC.

The listener's version encodes the chains' generations, so that an agent's restart drains nothing needlessly. A
chain's rules must not grow with the number of callers, because listeners are sent in full.

Envoy's internal listeners could select a chain by the verified identity instead, but they would relay every byte
twice and hide the certificate from HTTP filters.

A gateway that routes by SNI needs that field itself, so callers behind one use the catch-all chain.
"""

import base64
import hashlib
import json
import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import msgspec

from node.api.envoy import rbac
from node.api.envoy.grants import EVERYTHING
from node.api.envoy.snapshot import Snapshot
from raftstate.model.rows.intention import WILDCARD
from raftstate.model.values.name_case import Spellings

CHAINS_MAX = 256
"""Maximum number of callers with their own chain. Others share their service's chain, or the common one."""
DEREGISTERED_CHAINS_MAX = 64
"""Maximum number of chains for instances that no longer exist."""
STATE_BYTES_MAX = 1 << 20
"""Maximum uncompressed size of the state that an Envoy may send from an earlier stream."""


class Caller(NamedTuple):
    """The caller whose connections a filter chain matches."""

    service: str
    """Empty for the default chain, which serves all other callers."""
    instance: str
    """Empty for all instances of the service without a chain of their own."""


DEFAULT_CALLER = Caller("", "")


class CallerChain(NamedTuple):
    """One filter chain of the mesh listener."""

    caller: Caller
    generation: int
    """Incremented when the caller loses access, which drains the previous chain."""


class CallerAccess:
    """Each caller's permissions, as sets: more access is a superset."""

    def __init__(self, snapshot: Snapshot) -> None:
        self._rules: dict[rbac.Source, tuple[int, frozenset[str]]] = {}
        self._named_instances: dict[str, set[str]] = {}
        """Instances named by intentions or revocations, by service."""
        self._decisions = rbac.decisions(snapshot)
        """Held so that :mod:`node.api.envoy.grants` keeps these grants cached."""
        self._spellings = Spellings()
        for rank, decision in enumerate(self._decisions):
            self._spellings.add(decision.source[0])
            self._rules[decision.source] = rank, decision.grant.parts
            self._named_instances.setdefault(decision.source[0], set()).add(decision.source[1])
        self._revoked = {(row.service, row.value) for row in snapshot.revocations if row.kind == "instance"}
        for service, instance in self._revoked:
            self._named_instances.setdefault(service, set()).add(instance)
        self._revoked |= {(row.value, "") for row in snapshot.revocations if row.kind == "service"}
        self.serials = frozenset(row.value for row in snapshot.revocations if row.kind == "serial")
        self.roots = frozenset(snapshot.roots)
        self.remote: dict[str, CallerAccess] = {}
        """The permissions of other clusters' callers, by the cluster's label
        (:mod:`node.api.envoy.remote_callers`)."""
        self._trust_state = json.dumps([sorted(self.serials), sorted(self.roots)])

    def permissions(self, service: str, instance: str) -> frozenset[str]:
        """Return what an identity may do; ``*`` stands for services that no intention names."""
        if self._revoked and not self._revoked.isdisjoint(((service, ""), (service, instance), ("", instance))):
            return frozenset()
        granted = self._granted(service, instance)
        for spelling in () if service in self._spellings.of(service) else self._spellings.of(service):
            if _is_reduced(other := self._granted(spelling, instance), granted):
                granted = other if granted == EVERYTHING.parts else frozenset()
        return granted

    def _granted(self, service: str, instance: str) -> frozenset[str]:
        sources = ((service, instance), (service, ""), rbac.ANY_CALLER)
        return min((self._rules[source] for source in sources if source in self._rules), default=(0, frozenset()))[1]

    def identities(self, caller: Caller, before: CallerAccess | None = None) -> Iterable[rbac.Source]:
        """Return the identities within a caller that intentions or revocations may treat differently.

        The names in this snapshot and in ``before`` are combined, because an instance ID without a service applies to
        every service.
        """
        if caller.instance:
            return [(caller.service, caller.instance)]
        versions = [self] if before is None else [self, before]

        def named(service: str) -> set[str]:
            return {""}.union(*(item._named_instances.get(service, ()) for item in versions))

        unscoped = named("")
        if caller.service:
            spellings = (caller.service, *self._spellings.of(caller.service))
            return [(caller.service, item) for item in unscoped.union(*map(named, spellings))]
        services = {WILDCARD}.union(*(item._named_instances for item in versions))
        services.update(service for item in versions for service, _ in item._revoked)
        return [(name, item) for name in services - {""} for item in unscoped | named(name)]

    def services(self) -> list[str]:
        """Return the services that an intention allows by name, in full or for some instances."""
        named = {service for (service, _), (_, allowed) in self._rules.items() if allowed}
        return sorted(item for item in named - {WILDCARD} if self.admits(item))

    @property
    def allows_unnamed(self) -> bool:
        """Whether services that no intention names are allowed."""
        return bool(self.permissions(WILDCARD, ""))

    def admits(self, service: str) -> bool:
        """Whether some instance of a service is allowed."""
        return any(self.permissions(*item) for item in self.identities(Caller(service, "")))

    def services_removed_since(self, before: CallerAccess) -> list[str]:
        """Return the named services that had some access in ``before`` and have none now."""
        named = {*self._named_instances, *before._named_instances} - {"", WILDCARD}
        return [service for service in named if not self.admits(service) and before.admits(service)]

    def revokes_from(self, before: CallerAccess, caller: Caller) -> bool:
        """Whether the caller has lost any access since ``before``. If in doubt, return True."""
        if not self.serials <= before.serials or not before.roots <= self.roots:
            return True  # a serial number cannot be mapped to a caller here
        return any(
            _is_reduced(self.permissions(*item), before.permissions(*item))
            for item in self.identities(caller, before)
        )

    def digest(self, caller: Caller) -> str:
        """Return a short hash of the caller's permissions."""
        allowed = [[*item, *sorted(self.permissions(*item))] for item in sorted(self.identities(caller))]
        return hashlib.sha256((json.dumps(allowed) + self._trust_state).encode()).hexdigest()[:12]


def _is_reduced(now: frozenset[str], before: frozenset[str]) -> bool:
    return now != EVERYTHING.parts and not before <= now


class FilterChains:
    """Tracks the mesh listener's filter chains across configuration changes."""

    def __init__(self, chains_max: int = CHAINS_MAX) -> None:
        self._chains_max = chains_max
        self._counter = 0
        self._chains: dict[Caller, int] = {}
        self._access: CallerAccess | None = None
        self._digests: dict[Caller, str] = {}
        """Digests from an earlier stream of the Envoy, not compared yet."""
        self.access_unchanged = False
        """Whether no caller has lost access since that stream."""

    def all(self) -> list[CallerChain]:
        """Return all chains, the common one last."""
        named = [
            CallerChain(caller, generation) for caller, generation in sorted(self._chains.items()) if caller.service
        ]
        return [*named, CallerChain(DEFAULT_CALLER, self._chains.get(DEFAULT_CALLER, self._counter))]

    def update(
        self, access: CallerAccess, instances: Mapping[str, Sequence[str]], services: Iterable[str] = ()
    ) -> None:
        """Update the chains from the callers' current permissions.

        ``instances`` holds the known instances by service. ``services`` lists all services, for wildcard intentions.
        """
        before = self._access
        self._access = access
        if before is not None and before is not access:
            self._drain(chain for chain in self._chains if access.revokes_from(before, chain))
        self._drain_changed_since_resume()
        wanted = self._callers_with_chains(access, instances, services)
        if removed := self._chains.keys() - wanted:
            for item in removed:
                del self._chains[item]
            self._counter += 1  # a caller that comes back must not reuse the chain that is draining
        for item in wanted:
            self._chains.setdefault(item, self._counter)

    def _callers_with_chains(
        self, access: CallerAccess, instances: Mapping[str, Sequence[str]], services: Iterable[str]
    ) -> dict[Caller, None]:
        """Return the callers that get a chain.

        An existing chain stays while any instance of its service is allowed. That includes instances that are no
        longer known: their agent may be down while their calls continue.
        """
        wildcard_services = sorted(services) if access.allows_unnamed else ()
        admitted = dict.fromkeys([*access.services(), *(item for item in wildcard_services if access.admits(item))])
        current = dict.fromkeys(Caller(item, "") for item in admitted)
        current |= dict.fromkeys(Caller(item, name) for item in admitted for name in sorted(instances.get(item, ())))
        retained = []
        deregistered = []
        for chain in self._chains:
            if chain in current or (
                chain.service and chain.service not in instances and access.admits(chain.service)
            ):
                retained.append(chain)
            elif chain.service and access.admits(chain.service):
                deregistered.append(chain)
        callers = dict.fromkeys([DEFAULT_CALLER, *retained, *current, *deregistered[-DEREGISTERED_CHAINS_MAX:]])
        return dict.fromkeys(list(callers)[: self._chains_max])

    def _drain(self, callers: Iterable[Caller]) -> None:
        drained = list(callers)
        if drained:
            self._counter += 1
        for item in drained:
            self._chains[item] = self._counter

    def state(self) -> str:
        """Return the state that a later stream of this Envoy resumes from, as text."""
        access = self._access
        rows = [] if access is None else [[*item, n, access.digest(item)] for item, n in self._chains.items()]
        packed = zlib.compress(json.dumps([self._counter, rows], separators=(",", ":")).encode(), 9)
        return base64.urlsafe_b64encode(packed).decode()

    def resume(self, state: str) -> bool:
        """Resume from the state that an Envoy sends, so that allowed connections survive an agent restart.

        The digests reveal access that was revoked meanwhile, and those connections are closed. Returns whether the
        state is valid.
        """
        unpacked = _unpack(state)
        if unpacked is None:
            return False
        counter, rows = unpacked
        existing = self._chains
        self._counter = max(counter, self._counter)
        self._chains = {Caller(service, instance): generation for service, instance, generation, _ in rows}
        self._digests = {Caller(service, instance): digest for service, instance, _, digest in rows}
        for item in existing:
            self._chains.setdefault(item, self._counter)
        self._drain_changed_since_resume()
        return True

    def _drain_changed_since_resume(self) -> None:
        access = self._access
        if access is None or not self._digests:
            return
        changed = [item for item, digest in self._digests.items() if access.digest(item) != digest]
        self._drain(changed)
        self.access_unchanged = not changed
        self._digests = {}


def _unpack(state: str) -> tuple[int, list[tuple[str, str, int, str]]] | None:
    """Decode the result of :meth:`FilterChains.state`; None for any other text."""
    try:
        unpacker = zlib.decompressobj()
        text = unpacker.decompress(base64.urlsafe_b64decode(state), STATE_BYTES_MAX)
        if unpacker.unconsumed_tail:
            return None
        counter, rows = msgspec.json.decode(text, type=tuple[int, list[tuple[str, str, int, str]]])
    except zlib.error, ValueError, RecursionError:
        return None
    return (counter, rows) if len(rows) <= CHAINS_MAX else None
