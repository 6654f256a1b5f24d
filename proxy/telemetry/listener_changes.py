"""Remembers when the settings that can reject a listener's clients changed, and in which entry.

Pure: the time is passed in.
"""

import math
from collections.abc import Mapping

from proxy.message.head import RequestHead
from proxy.telemetry.served_traffic import ServedTraffic
from raftstate.model.proxy.observations import REGRESSION_S
from raftstate.model.proxy.plan import GatewayRoute, Plan
from raftstate.model.proxy.sidecar import GatewayListener
from raftstate.model.values.keyed_changes import changed_items

CLIENTS_MAX, SAMPLES_MAX = 2048, 50
FIELD_OVERHEAD = 32
"""What HTTP/2 adds to the size of each header (RFC 9113, section 6.5.2)."""


class ListenerChanges:
    """The recent changes to one listener's gates, and the TCP clients that it has served."""

    def __init__(self) -> None:
        self.gateway = ""
        self._settings: object = None
        self._routes: Mapping[str, GatewayRoute] = {}
        self._changed_at: dict[str, float] = {}
        """By route; ``""`` for the listener itself."""
        self._served_at: dict[str, float] = {}
        """By client address: the start of its last TCP connection that got a response."""
        self._samples = 0
        self.traffic = ServedTraffic()
        self._head_bytes_max = 0.0
        self._header_limit_lowered_at: float | None = None
        self._head_sizes: dict[int, float] = {}
        """By header size in KiB, rounded up: when such a request last succeeded."""

    def update(self, listener: GatewayListener, plan: Plan, now: float) -> None:
        """Apply the listener's current configuration."""
        proxy_protocol = (listener.trusted_proxies, listener.accept_proxy_protocol, listener.send_proxy_protocol)
        settings = (plan.jwt, plan.client_addresses, listener.tls is None, listener.tls_passthrough, proxy_protocol)
        before, routes = self._routes, plan.http_routes
        if 0 < listener.head_bytes_max < self._head_bytes_max:
            self._header_limit_lowered_at = now
        self._head_bytes_max = listener.head_bytes_max or math.inf
        if self._settings is not None:
            if settings != self._settings:
                self._changed_at[""] = now
            for name in changed_items(before, routes):
                if name in routes and _gates(routes[name]) != _gates(before.get(name)):
                    self._changed_at[name] = now
        self._settings, self._routes = settings, routes

    def last_change(self, route: str = "") -> tuple[float, tuple[str, ...]]:
        """Return the time and the entry of the last recent change to the listener or a route; 0 if there is none."""
        name = max(("", route), key=lambda item: self._changed_at.get(item, 0.0))
        if name not in self._changed_at:
            return 0.0, ()
        return self._changed_at[name], ("http-route", name) if name else ("api-gateway", self.gateway)

    def header_limit_entry(self, now: float) -> tuple[str, ...]:
        """Return the gateway's entry, if a recently lowered ``MaxRequestHeadersKB`` rejects what used to succeed."""
        lowered_at = self._header_limit_lowered_at
        if lowered_at is None or now - lowered_at >= REGRESSION_S:
            return ()
        largest = max((kib for kib, at in self._head_sizes.items() if lowered_at - at < REGRESSION_S), default=0)
        return ("api-gateway", self.gateway) if largest * 1024 > self._head_bytes_max else ()

    @property
    def has_changes(self) -> bool:
        """Whether there is a recent change."""
        return bool(self._changed_at)

    @property
    def wants_sample(self) -> bool:
        """Whether to call :meth:`record_client` or :meth:`record_request`. Only a few calls are sampled per tick."""
        return self._samples < SAMPLES_MAX

    def record_client(self, address: str, started: float) -> None:
        """Record a TCP connection that got a response."""
        self._samples += 1
        self._served_at[address] = max(started, self._served_at.pop(address, 0.0))
        if len(self._served_at) > CLIENTS_MAX:
            del self._served_at[next(iter(self._served_at))]

    def record_request(self, request: RequestHead, started: float) -> None:
        """Record the header size of a successful request."""
        self._samples += 1
        size = sum(len(name) + len(value) + FIELD_OVERHEAD for name, value in request.headers.fields())
        self._head_sizes[math.ceil((size + len(request.target)) / 1024)] = started

    def has_served(self, address: str) -> bool:
        """Whether a TCP client has had a response."""
        return address in self._served_at

    def changed_entry_for(self, address: str) -> tuple[str, ...]:
        """Return the gateway's entry, if the listener has changed since a TCP client last had a response."""
        changed_at, entry = self.last_change()
        return entry if self._served_at.get(address, changed_at) < changed_at else ()

    def tick(self, now: float) -> None:
        """Accept another batch of samples, and forget old changes."""
        self._samples = 0
        if self._changed_at:
            self._changed_at = {name: at for name, at in self._changed_at.items() if now - at < REGRESSION_S}


def _gates(route: GatewayRoute | None) -> list[object]:
    """Return the settings with which a route's rules can reject requests."""
    return [
        (rule.matches, gates)
        for rule in (route.rules if route is not None else ())
        if any(gates := (rule.action.jwt, *rule.action.guards, *(item.cors for item in rule.all_filters)))
    ]
