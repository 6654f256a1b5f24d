"""A route of a plan, compiled: its settings and its destination. Pure.

Sources: Consul's service-router, service-splitter and service-resolver; where they are silent, what Envoy does with
Consul's configuration of it.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Final, Protocol

from proxy.clusters.balancer import Balancer, Instance, Key
from proxy.http.route import HeaderEdit, PrefixRewrite, RouteSettings
from raftstate.chain.listener_name import is_listener
from raftstate.model.plan import HeaderChange, ResolverNode, Route

_RESETS: Final = frozenset(("5xx", "reset", "reset-before-request"))
_STATUSES: Final = {
    "5xx": frozenset(range(500, 600)),
    "gateway-error": frozenset((502, 503, 504)),
    "retriable-4xx": frozenset((409,)),
}
_GRPC_STATUSES: Final = {
    "cancelled": b"1",
    "deadline-exceeded": b"4",
    "resource-exhausted": b"8",
    "internal": b"13",
    "unavailable": b"14",
}


class InstancePicker(Protocol):
    """A balancer, or a destination with failover."""

    def pick(self, now: float, exclude: Collection[Key] = (), hashed: int | None = None) -> Instance | None:
        """Return the instance for the next call; None when there is none outside ``exclude``."""
        ...

    def find(self, key: Key) -> Instance | None:
        """Return the instance with this key, if calls may go there."""
        ...

    def why_none(self) -> str:
        """Return why no instance is picked, where none was tried."""
        ...


class Destination:
    """A resolver's target, with the targets that take over when it has no healthy instance."""

    def __init__(
        self, balancers: tuple[Balancer, ...], node: ResolverNode, named: str, service: str, protocol: str
    ) -> None:
        self.balancers = balancers
        self.named = named
        """A description of the targets, for messages."""
        self.service = service
        """The first target's service."""
        self.protocol = protocol
        """That service's protocol, if the plan specifies it."""
        self.request_timeout_s = node.request_timeout_s
        self.hash_policies = node.balancing.hash_policies

    def pick(self, now: float, exclude: Collection[Key] = (), hashed: int | None = None) -> Instance | None:
        """Return an instance of the first target that has a healthy one; of any target when none has."""
        for balancer in self.balancers:
            if balancer.able(now, exclude):
                return balancer.pick(now, exclude, hashed)
        for balancer in self.balancers:
            if (instance := balancer.pick(now, exclude, hashed)) is not None:
                return instance
        return None

    def find(self, key: Key) -> Instance | None:
        """Return the instance with this key, if calls may go there."""
        return next((found for each in self.balancers if (found := each.find(key)) is not None), None)

    def why_none(self) -> str:
        """Return why no instance is picked, where none was tried."""
        any_there = any(balancer.instances for balancer in self.balancers)
        return f"{self.named} has no {'healthy ' if any_there else ''}instance"


class HeaderEdits:
    """Compiles each header change of a plan once, however many routes have it."""

    def __init__(self) -> None:
        self._compiled: dict[int, tuple[HeaderChange, HeaderEdit]] = {}

    def of(self, change: HeaderChange) -> HeaderEdit:
        """Return a change, compiled."""
        if id(change) not in self._compiled:
            self._compiled[id(change)] = change, HeaderEdit(change)
        return self._compiled[id(change)][1]


class PlanRoute(RouteSettings):
    """Everything that a plan specifies for a request, except the instance."""

    def __init__(self, destination: Destination, edits: HeaderEdits) -> None:
        super().__init__("" if is_listener(destination.service) else destination.service, destination.protocol)
        self.destination = destination
        self.request_timeout_s = destination.request_timeout_s
        self.guards: tuple[object, ...] = ()
        """The access restrictions of its rules, other than JWT requirements."""
        self._edits = edits
        self._rule_timeout_s = 0.0

    def add_rule(self, rule: Route) -> None:
        """Apply a rule.

        Call it in the order in which a request passes rules and splits: the first rule that sets the timeouts or the
        number of retries wins.
        """
        self.guards += rule.guards
        self.client_addresses = self.client_addresses or rule.client_addresses
        self.forward_auth = self.forward_auth or rule.forward_auth
        self.compression = self.compression or rule.compression
        self.grpc_web = self.grpc_web or rule.grpc_web
        if rule.jwt is not None:
            self.jwt = (*self.jwt, rule.jwt)
        if rule.prefix_rewrite:
            self.rewrites = (*self.rewrites, PrefixRewrite(rule.match.path_prefix, rule.prefix_rewrite))
        self.redirect = rule.redirect or self.redirect
        self._rule_timeout_s = self._rule_timeout_s or rule.request_timeout_s
        self.request_timeout_s = self._rule_timeout_s or self.destination.request_timeout_s
        self.idle_timeout_s = self.idle_timeout_s or rule.idle_timeout_s
        if rule.num_retries and not self.attempts_max:
            self.attempts_max = rule.num_retries + 1
        self.retry_statuses |= frozenset(rule.retry_on_status_codes)
        for condition in rule.retry_on:
            self.retry_statuses |= _STATUSES.get(condition, frozenset())
            self.retry_resets = self.retry_resets or condition in _RESETS
            if condition in _GRPC_STATUSES:
                self.retry_grpc |= {_GRPC_STATUSES[condition]}
        self.add_header_changes(rule.request_headers, rule.response_headers)

    def add_header_changes(self, request: HeaderChange, response: HeaderChange) -> None:
        """Apply the header changes of a rule or a split. Responses meet them in reverse order."""
        if request:
            self.request_edits = (*self.request_edits, self._edits.of(request))
        if response:
            self.response_edits = (self._edits.of(response), *self.response_edits)
