"""The endpoints of one external service, and the choice among them."""

from __future__ import annotations

import random
from collections.abc import Sequence

from proxy.clusters.balancer import ROUND_ROBIN, Balancer, BalancerOptions, Instance
from proxy.clusters.external.host import Host, HostFactory
from raftstate.model.address import host_port, is_ip
from raftstate.model.external import ExternalEndpoint, ExternalService
from raftstate.model.sidecar import Endpoint, Key, key_of

NO_ENDPOINTS = "it has no instance in the catalog, and no Destination in its service-defaults"
WILDCARD_HOSTS_MAX = 1000
"""How many hosts that matched a wildcard have their addresses cached."""


class ExternalEndpoints:
    """A service's hosts and wildcards. Hosts are balanced and ejected like mesh instances. A caller selects a host
    that matches a wildcard through TLS SNI.
    """

    def __init__(self, service: str, new_host: HostFactory) -> None:
        self.balancer = Balancer(random.random, BalancerOptions(policy=ROUND_ROBIN))
        self.hosts: dict[Key, Host] = {}
        self._service, self._new_host = service, new_host
        self._wildcards: list[ExternalEndpoint] = []
        self._matched: dict[tuple[str, int], Host] = {}
        """Hosts that matched a wildcard, least recently used first."""

    def update(self, configured: Sequence[ExternalEndpoint], now: float) -> None:
        """Apply a new list of endpoints, keeping the addresses and health of those that stay."""
        self._wildcards = [endpoint for endpoint in configured if _is_wildcard(endpoint.host)]
        endpoints = [
            Endpoint("", endpoint.host, endpoint.port, self._service, host_port(endpoint.host, endpoint.port))
            for endpoint in configured
            if not _is_wildcard(endpoint.host)
        ]
        self.balancer.update(endpoints, now)
        self.hosts = {
            key: self.hosts.get(key) or self._new_host(key.address, key.port) for key in map(key_of, endpoints)
        }

    def tick(self, now: float) -> None:
        """Refresh expired DNS answers. Called every second."""
        for host in self.hosts.values():
            host.tick(now)

    def move_to_front(self, instance: Instance) -> None:
        """Move an endpoint to the front of the round robin."""
        instance.current_weight = (
            max((item.current_weight for item in self.balancer.instances.values()), default=0.0) + 1
        )

    def match(self, sni: str) -> Host | None:
        """Return the host that a caller's SNI selects. An exact match takes precedence over a wildcard."""
        for host in self.hosts.values():
            if _normalized(host.host) == sni:
                return host
        for wildcard in self._wildcards:
            if sni.endswith(_normalized(wildcard.host).removeprefix("*")):
                return self._wildcard_host(sni, wildcard.port)
        return None

    def _wildcard_host(self, name: str, port: int) -> Host:
        """Return a host that matches a wildcard. It is resolved on demand, not in the background."""
        host = self._matched.pop((name, port), None)
        if host is None or not host.is_fresh:
            host = self._new_host(name, port)
        self._matched[name, port] = host
        if len(self._matched) > WILDCARD_HOSTS_MAX:
            del self._matched[next(iter(self._matched))]
        return host

    def unavailable_reason(self, sni: str) -> str:
        """Return why no host can be selected for a caller that sent ``sni``."""
        if not self._wildcards:
            return NO_ENDPOINTS
        names = ", ".join(wildcard.host for wildcard in self._wildcards)
        return f"the TLS SNI must match one of {names}; the caller sent {sni or 'none'}"


def authority(spec: ExternalService, host: str, port: int) -> bytes:
    """Return the ``Host`` of requests to one endpoint; empty to keep the caller's.

    The port is included unless it is the scheme's default (RFC 9110, section 7.2).
    """
    if spec.keeps_host:
        return b""
    if not is_ip(host):
        host = host.rstrip(".").encode("idna").decode()
    elif spec.tls is not None and spec.tls.sni:
        host = spec.tls.sni
    elif all(is_ip(endpoint.host) for endpoint in spec.endpoints):
        return b""  # no hostname is known, and the caller's Host may be correct
    return host_port(host, port).removesuffix(":80" if spec.tls is None else ":443").encode()


def _is_wildcard(host: str) -> bool:
    return host.startswith("*.")


def _normalized(host: str) -> str:
    return host.rstrip(".").lower()
